//! The settings page: the cluster-wide settings, and the placement profiles.

use cairn_api::admin::*;
use cairn_ops::Failure;
use maud::{Html, html};

use crate::actions::button_with;
use crate::cache::PageContext;
use crate::layout::Page;
use crate::limits::ROWS_MAX;
use crate::text;
use crate::widgets::*;

/// Returns the meaning of the setting `name`.
pub(crate) fn setting_help(name: &str) -> &'static str {
    match name {
        "cluster-name" => "The name of the cluster in its status, notifications, metrics and backups.",
        "rebuild-after" => "The time for which a device can be down before its replicas are rebuilt: 1s to 30d.",
        "trash-keep" => "The time for which a deleted volume stays in the trash: up to 366d.",
        "max-lock" => "The longest lock of a snapshot: up to 3660d.",
        "slow-after" => "The time for which a device must be slow before that is a problem: 5s to 7d.",
        "dead-after" => "The time for which an export must be unreachable before it loses its volumes: 5s to 7d.",
        "finish-upgrade-after" => "The time for which a downgrade stays possible: up to 366d, or `never`.",
        "purge-when-full" => "Whether the trash and scheduled snapshots may be deleted early on a full device.",
        "overcommit" => "The highest ratio of provisioned space to capacity: 0.1 to 1000.",
        "on-overcommit" => "The response to a volume that would exceed that ratio.",
        _ => "",
    }
}

/// Returns the values of the setting `name`, if it has a fixed set of them.
pub(crate) fn setting_choices(name: &str) -> Option<[&'static str; 2]> {
    match name {
        "purge-when-full" => Some(["off", "on"]),
        "on-overcommit" => Some(["refuse", "warn"]),
        _ => None,
    }
}

pub(super) async fn page(visit: &PageContext<'_>) -> Result<Page, Failure> {
    let status = visit.status.clone()?;
    let profiles = visit.profiles().await;
    let rows = html! { @for (name, value) in status.settings.clone().unwrap_or_default().values() { tr {
        td { b { (name) } }
        td { code { (value) } }
        td.long.dim { (prose(setting_help(name))) }
        td.num { (button_with(visit, "setting", "Change", name, &[("value", &value)])) }
    } } };
    let body = html! {
        (heading("Settings", "These settings apply to the whole cluster.", ""))
        section.card { (table(&["Setting", "Value", "Meaning", ""], "", rows)) }
        @if let Ok(all) = &profiles { (card("Profiles", "", profile_table(visit, &all.profiles))) }
    };
    Ok(Page::new("Settings", "Settings", body))
}

fn profile_table(visit: &PageContext<'_>, profiles: &[Profile]) -> Html {
    let (shown, pager) = paged(&visit.params, profiles, ROWS_MAX);
    let rows = html! { @for it in shown { tr {
        td { b { (it.name) } }
        td { (it.medium.as_deref().unwrap_or("any")) }
        td { (word(it.failure_domain())) }
        td.dim { (text::limits(it.limits)) }
        td.num { (it.replicas) }
        td.num { (text::number(it.volumes)) }
        td.num {
            @let replicas = it.replicas.to_string();
            (button_with(visit, "profile-replicas", "Set replicas", &it.name, &[("replicas", &replicas)]))
        }
    } } };
    let headings = [
        "Profile",
        "Medium",
        "Failure domain",
        "Limits",
        ">Replicas",
        ">Volumes",
        "",
    ];
    html! { (table(&headings, "No profiles. Create one with `cairn profile create NAME`.", rows)) (pager) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_setting_has_help_text_and_its_default_is_among_its_choices() {
        for (name, value) in Settings::default().values() {
            assert_ne!(setting_help(name), "", "{name}");
            assert!(
                setting_choices(name).is_none_or(|all| all.contains(&value.as_str())),
                "{name}"
            );
        }
    }
}
