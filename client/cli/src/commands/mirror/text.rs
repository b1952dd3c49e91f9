//! The tables and sentences of `cairn mirror`.

use std::time::Duration;

use cairn_api::admin::*;
use cairn_cli::config::Span;
use cairn_proto::units::{ByteSize, utc};

use crate::commands::{ago, or_dash, percent, since};
use crate::output::Table;

/// Adds a summary of the mirrors, if there are any, to the table of `cairn status`.
pub(crate) fn add_status_row(table: &mut Table, status: &ClusterStatus) {
    if let Some(lag_ms) = status.mirror_lag_ms {
        let text = format!(
            "{} ({} as primary), lag up to {}",
            status.mirrors,
            status.mirrors_primary,
            ago(lag_ms)
        );
        table.row(["mirrors", &text]);
    }
}

pub(super) fn list(all: &ListMirrorsResponse) -> String {
    if all.mirrors.is_empty() {
        return "no mirrors: see `cairn mirror --help`\n".to_string();
    }
    let mut table =
        Table::new(&["MIRROR", "ROLE", "PEER", "VOLUMES", "SIZE", "EVERY", "LAG", "STATE"]).right(&[3, 4, 6]);
    for it in &all.mirrors {
        table.row([
            it.name.as_str(),
            it.role().as_str(),
            &it.peer,
            &it.volumes.len().to_string(),
            &ByteSize(it.size_bytes()).to_string(),
            &interval(it),
            or_dash(&it.last_point.as_ref().map(|_| ago(it.lag_ms))),
            it.condition().text,
        ]);
    }
    table.render()
}

pub(super) fn describe(mirror: &Mirror) -> String {
    let settings = mirror.settings.clone().unwrap_or_default();
    let size = |bytes: u64| ByteSize(bytes).to_string();
    let mut table = Table::pairs();
    table.row(["name", &mirror.name]);
    table.row(["role", mirror.role().as_str()]);
    table.row(["peer", &peer(mirror)]);
    table.row(["state", mirror.condition().text]);
    for (name, value) in [
        (
            "error",
            mirror
                .failure
                .as_ref()
                .map(|it| format!("{} ({})", it.message, it.code)),
        ),
        ("last point", mirror.last_point.as_ref().map(point)),
        ("round", mirror.round.as_ref().map(|it| round(it, mirror.mover()))),
        (
            "last round",
            mirror.last_round_bytes.map(|bytes| size(bytes) + " transferred"),
        ),
        ("every", Some(interval(mirror))),
        ("tenant", mirror.tenant.clone()),
        ("label", settings.label),
        ("VM", settings.vm),
        ("prefix", settings.prefix),
        ("profile", settings.profile),
        ("key", settings.kek),
        ("max size", settings.max_size_bytes.map(size)),
        (
            "rate",
            settings
                .bytes_per_second
                .filter(|rate| *rate > 0)
                .map(|rate| size(rate) + "/s"),
        ),
    ] {
        if let Some(value) = value.filter(|value| !value.is_empty()) {
            table.row([name, &value]);
        }
    }
    for it in &mirror.skipped {
        table.row(["skipped", &it.describe()]);
    }
    table.render() + &volumes(&mirror.volumes)
}

fn volumes(all: &[MirrorVolume]) -> String {
    if all.is_empty() {
        return String::new();
    }
    let mut table = Table::new(&["VOLUME", "SIZE", "STATE", "SPLIT SNAPSHOT"]).right(&[1]);
    for it in all {
        let size = ByteSize(it.size_bytes).to_string();
        table.row([
            it.name.as_str(),
            &size,
            it.condition().text,
            or_dash(&it.split_snapshot),
        ]);
    }
    format!("\n{}", table.render())
}

fn peer(mirror: &Mirror) -> String {
    match (mirror.peer_role(), mirror.peer_seen_unix_ms) {
        (MirrorRole::Unspecified, _) | (_, None) => mirror.peer.clone(),
        (role, Some(ms)) => format!("{} ({}, as of {} ago)", mirror.peer, role.as_str(), ago(since(ms))),
    }
}

fn round(progress: &JobProgress, mover: &str) -> String {
    let mut text = format!("on mover {mover}: {}", progress.phase);
    if progress.total_bytes > 0 {
        let share = percent(progress.done_bytes, progress.total_bytes);
        text += &format!(" {share}, {}/s", ByteSize(progress.bytes_per_second));
    }
    if let Some(seconds) = progress.seconds_left {
        text += &format!(", {} left", ago(seconds.saturating_mul(1000)));
    }
    text
}

fn interval(mirror: &Mirror) -> String {
    Span(Duration::from_millis(mirror.every_ms())).to_string()
}

/// Formats the time and the age of a point.
pub(super) fn point(point: &MirrorPoint) -> String {
    format!("{} ({} ago)", utc(point.taken_unix_ms), ago(point.age_ms))
}

/// Lists the names of the members that are neither retired nor skipped by this side's last round.
pub(super) fn members(mirror: &Mirror) -> String {
    let is_current = |it: &&MirrorVolume| !it.retired && (!it.skipped || mirror.takes_guests);
    let names = Vec::from_iter(mirror.volumes.iter().filter(is_current).map(|it| it.name.as_str()));
    if names.is_empty() {
        "no volumes".to_string()
    } else {
        names.join(", ")
    }
}

/// Describes the result of a command that has started a round, and may have waited for it.
pub(super) fn copy_result(mirror: &Mirror) -> String {
    match mirror.last_point.as_ref().filter(|_| !mirror.sync_pending) {
        Some(last) => format!("copied {} as of {}\n", members(mirror), point(last)),
        None => format!(
            "a round is requested: `cairn mirror show {}` shows its progress\n",
            mirror.name
        ),
    }
}

/// Describes what a follower's last point lacks, and what guests get instead. Each line begins with a line break.
pub(super) fn gaps(mirror: &Mirror) -> String {
    let skipped = mirror.skipped.iter().map(|it| match it.copy_unix_ms {
        Some(ms) => format!(
            "\nThe last point LACKS `{}`, which has its older contents of {}.",
            it.name,
            utc(ms)
        ),
        None => format!(
            "\nThe last point LACKS `{}`, of which this cluster has no copy.",
            it.name
        ),
    });
    let retired = mirror.volumes.iter().filter(|it| it.retired);
    let retired = retired.map(|it| format!("\nThe retired `{}` has older contents, and leaves the mirror.", it.name));
    let mut text = String::from_iter(skipped.chain(retired));
    if let Some(complete) = &mirror.complete_point {
        let full_name = |it: &MirrorVolume| Some(format!("{}@{}", it.name, it.complete_snapshot.as_ref()?));
        text += &format!(
            "\nIf the volumes must match, return them to the point of {} before you start the guests:\n  cairn \
             snapshot rollback {}",
            point(complete),
            Vec::from_iter(mirror.volumes.iter().filter_map(full_name)).join(" ")
        );
    }
    text
}
