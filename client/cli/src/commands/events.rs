//! `cairn events`: prints the cluster's event log, and optionally follows it.

use cairn_api::admin::EventSeverity;
use cairn_api::{Json, MetaClient, admin};
use cairn_ops::Failure;
use clap::{Args, ValueEnum};

use super::{block_on, utc};
use crate::args::Global;
use crate::context::meta_client;
use crate::limits::{EVENTS_INTERVAL, EVENTS_SHOWN};
use crate::output;

/// Show the cluster event log.
#[derive(Args, Debug)]
#[command(after_help = "\
The metadata servers keep the last 4096 events, plus some older events for each caller. Times are in UTC, from the
clock of the metadata leader at the time. With --json and --follow, each line is a separate JSON document.

Example:
  cairn events
  cairn events --severity warning
  cairn events --follow --all --volume demo")]
pub(crate) struct Events {
    /// Keep printing new events until interrupted
    #[arg(long, short)]
    pub(crate) follow: bool,
    /// Show only events about this volume
    #[arg(long, value_name = "NAME")]
    pub(crate) volume: Option<String>,
    /// Show only events caused by the credential with this name
    #[arg(long, value_name = "NAME")]
    pub(crate) by: Option<String>,
    /// Show only events of at least this severity [default: notice, or with --by routine]
    #[arg(long, value_enum)]
    severity: Option<MinSeverity>,
    /// Show routine events too, such as attachments and scheduled snapshots
    #[arg(long, short, conflicts_with = "severity")]
    all: bool,
    /// Number of most recent events to show
    #[arg(long, value_name = "N", default_value_t = EVENTS_SHOWN, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) limit: u32,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum MinSeverity {
    Routine,
    Notice,
    Warning,
    Critical,
}

impl Events {
    fn min_severity(&self) -> EventSeverity {
        match self.severity {
            // A review of a credential must show all data that the credential has accessed.
            None if self.all || self.by.is_some() => EventSeverity::Routine,
            Some(MinSeverity::Routine) => EventSeverity::Routine,
            Some(MinSeverity::Notice) | None => EventSeverity::Notice,
            Some(MinSeverity::Warning) => EventSeverity::Warning,
            Some(MinSeverity::Critical) => EventSeverity::Critical,
        }
    }
}

pub(crate) fn run(global: &Global, args: &Events) -> Result<(), Failure> {
    let meta = meta_client(global)?;
    block_on(async {
        let request = admin::ListEventsRequest {
            after: 0,
            limit: args.limit,
            by: args.by.clone().unwrap_or_default(),
            volume: args.volume.clone().unwrap_or_default(),
            newest: true,
            min_severity: args.min_severity().into(),
        };
        let response = meta.list_events(request).await;
        let response = response.map_err(|error| Failure::of_meta("list the events", &meta.endpoints(), &error))?;
        let last = response.last_id();
        if args.follow {
            show_lines(global, &response.events)?;
            return follow(global, &meta, args, last).await;
        }
        output::show(global.json, &Json(&response), || {
            if response.events.is_empty() {
                return "no events\n".to_string();
            }
            response.events.iter().map(line).collect()
        })
    })
}

/// Polls for events after id `last` and prints them indefinitely, continuing across leader changes and outages.
async fn follow(global: &Global, meta: &MetaClient, args: &Events, mut last: u64) -> Result<(), Failure> {
    let mut is_cut_off = false;
    loop {
        tokio::time::sleep(EVENTS_INTERVAL).await;
        let request = admin::ListEventsRequest {
            after: last,
            limit: 0,
            by: args.by.clone().unwrap_or_default(),
            volume: args.volume.clone().unwrap_or_default(),
            newest: false,
            min_severity: args.min_severity().into(),
        };
        let response = match meta.list_events(request).await {
            Ok(response) => response,
            Err(error) if error.is_access_error() => {
                return Err(Failure::of_meta("list the events", &meta.endpoints(), &error));
            }
            Err(error) => {
                if !is_cut_off {
                    output::print_stderr(format_args!("cairn: can't fetch new events, retrying: {error}"));
                }
                is_cut_off = true;
                continue;
            }
        };
        is_cut_off = false;
        if response.first_id() > last.saturating_add(1) {
            let missed = response.first_id() - last - 1;
            output::print_stderr(format_args!(
                "cairn: up to {missed} events were dropped from the event log before they could be shown"
            ));
        }
        last = match response.events.last() {
            Some(event) if response.more => event.id,
            _ => response.last_id().max(last),
        };
        show_lines(global, &response.events)?;
    }
}

/// Prints one line per event. With `--json` each line is a separate JSON document, so that a program can parse the
/// stream as it arrives.
fn show_lines(global: &Global, events: &[admin::Event]) -> Result<(), Failure> {
    let json = |event: &admin::Event| {
        let text = serde_json::to_string(&Json(event)).expect("what is printed has string keys only");
        format!("{text}\n")
    };
    let text: String = match global.json {
        true => events.iter().map(json).collect(),
        false => events.iter().map(line).collect(),
    };
    output::print(&text)
}

fn line(event: &admin::Event) -> String {
    let cause = event
        .cause
        .as_ref()
        .map(|cause| format!(": {cause}"))
        .unwrap_or_default();
    let caller = event.by.as_ref().zip(event.from.as_ref());
    let by = caller
        .map(|(by, from)| format!(" [by {by} from {from}]"))
        .unwrap_or_default();
    let severity = format!("{:?}", event.severity()).to_lowercase();
    format!("{}  {severity:8}  {}{cause}{by}\n", utc(event.unix_ms), event.message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_is_formatted_as_text_line() {
        let event = admin::Event {
            unix_ms: 1_790_000_000_123,
            message: "device 03030303 was ejected".to_string(),
            cause: Some("it is down".to_string()),
            severity: EventSeverity::Warning.into(),
            ..Default::default()
        };
        assert_eq!(
            line(&event),
            "2026-09-21 14:13:20Z  warning   device 03030303 was ejected: it is down\n"
        );
    }

    #[test]
    fn event_json_has_stable_keys() {
        insta::assert_snapshot!(output::keys(&Json(&admin::Event::default())), @"
        by by_key cause device from group id incarnation kind message node_id problem severity subject unix_ms volume volume_id
        ");
    }
}
