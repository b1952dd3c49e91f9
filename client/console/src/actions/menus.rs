//! The choices of the form fields that are menus.

use cairn_api::names::LATEST;
use cairn_proto::limits::REPLICAS_MAX;

use super::catalog::Action;
use crate::cache::PageContext;
use crate::limits::LISTED_MAX;
use crate::pages::setting_choices;

/// The values that a field can have.
pub(super) struct Menu {
    pub(super) choices: Vec<String>,
    /// The meaning of the empty value, if the field is optional.
    pub(super) default: &'static str,
}

fn menu(default: &'static str, choices: impl IntoIterator<Item = impl ToString>) -> Option<Menu> {
    let choices = Vec::from_iter(choices.into_iter().map(|it| it.to_string()));
    (choices.len() <= LISTED_MAX).then_some(Menu { choices, default })
}

/// Returns the menu of the field `key`. The field takes text if its values are not a list, or the list is too long or
/// can't be fetched.
pub(super) async fn of_field(visit: &PageContext<'_>, action: &Action, key: &str) -> Option<Menu> {
    let params = &visit.params;
    match key {
        "replicas" => menu("default", 1..=REPLICAS_MAX),
        "allow" => menu("unchanged", ["false", "true"]),
        "compression" => menu("", ["auto", "on", "off"]),
        "medium" => menu("unchanged", ["auto", "nvme", "ssd", "hdd", "file"]),
        "weekday" => menu("any", ["mon", "tue", "wed", "thu", "fri", "sat", "sun"]),
        "value" => menu("", setting_choices(params.get("on"))?),
        "profile" => menu("none", visit.profiles().await.ok()?.profiles.iter().map(|it| &it.name)),
        "tenant" => menu("default", visit.tenants().await.ok()?.tenants.iter().map(|it| &it.name)),
        "peer" if !visit.is_tenant() => menu("", visit.mirrors().await.ok()?.peers.iter().map(|it| &it.name)),
        "store" => {
            let is_schedule = action.redirect_to == "schedules";
            let default = if is_schedule {
                "none: take snapshots"
            } else {
                "the only store"
            };
            menu(default, visit.stores().await.ok()?.stores.iter().map(|it| &it.name))
        }
        "backup" => {
            let listed = visit.backups(params.get("store"), params.get("series")).await.ok()?;
            menu(
                "",
                [LATEST]
                    .into_iter()
                    .chain(listed.backups.iter().rev().map(|it| it.name.as_str())),
            )
        }
        _ => None,
    }
}
