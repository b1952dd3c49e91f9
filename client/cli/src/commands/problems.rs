//! `cairn health`: lists, mutes and unmutes cluster problems. Also formats the problem list for `cairn status`.

use cairn_api::admin::{MuteProblemRequest, Problem, Problems, UnmuteProblemRequest};
use cairn_api::{Code, Json, ProblemCode};
use cairn_cli::config::Span;
use cairn_ops::Failure;
use cairn_proto::units::utc;
use clap::Subcommand;

use super::{ago, call, guest_problems, since};
use crate::args::Global;
use crate::output::{self, Table};

#[derive(Subcommand, Debug)]
pub(crate) enum HealthCommand {
    /// List health problems with their severity, subject and age, and active mutes
    #[command(visible_alias = "ls", after_help = "Example:\n  cairn health list")]
    List,
    /// Mute a problem: exclude it from `status --check` and from alerts, unless it gets worse
    #[command(after_help = "Example:\n  cairn health mute node-down:host-2 4h --why 'waits for a power supply'")]
    Mute {
        /// Problem to mute: CODE:SUBJECT, or CODE for all subjects that currently have the problem
        #[arg(value_parser = parse)]
        problem: (String, String),
        /// Duration of the mute: 1s to 366d
        time: Span,
        /// Reason for the mute, shown to other operators
        #[arg(long, value_name = "TEXT")]
        why: String,
    },
    /// Unmute a problem
    #[command(after_help = "Example:\n  cairn health unmute node-down:host-2")]
    Unmute {
        /// Problem to unmute: CODE:SUBJECT or CODE, exactly as it was muted
        #[arg(value_parser = parse)]
        problem: (String, String),
    },
    /// List all volumes whose guests are blocked or have received I/O errors
    #[command(after_help = "Example:\n  cairn health guests")]
    Guests,
    /// Acknowledge the I/O errors of a volume's guests: clear `guest-errors` until the next error
    #[command(visible_alias = "acknowledge", after_help = "Example:\n  cairn health ack vm1")]
    Ack {
        /// Volume name
        #[arg(required_unless_present = "all", conflicts_with = "all")]
        volume: Option<String>,
        /// Acknowledge the errors of all volumes
        #[arg(long)]
        all: bool,
    },
}

/// Parses a health problem argument, `CODE` or `CODE:SUBJECT` (such as `node-down:host-2`), into code and subject.
/// Validating the code is left to the metadata leader, which may know more problem codes than this binary.
fn parse(text: &str) -> Result<(String, String), &'static str> {
    match text.split_once(':') {
        None => Ok((text.into(), String::new())),
        // An unset variable in a script must not mute all subjects.
        Some((_, "")) => Err("expected a subject after the colon, such as node-down:host-2"),
        Some((code, subject)) => Ok((code.into(), subject.into())),
    }
}

fn name(code: &str, subject: &str) -> String {
    format!("{code}{}{subject}", if subject.is_empty() { "" } else { ":" })
}

pub(crate) fn run(global: &Global, command: &HealthCommand) -> Result<(), Failure> {
    match command {
        HealthCommand::List => list(global),
        HealthCommand::Guests => guest_problems::list(global),
        HealthCommand::Ack { volume, .. } => guest_problems::acknowledge(global, volume.as_deref()),
        HealthCommand::Mute { problem, time, why } => {
            let (code, subject) = problem.clone();
            let request = MuteProblemRequest {
                code,
                subject,
                duration_ms: time.as_ms(),
                why: why.clone(),
            };
            let mute = call(global, "mute the problem", async |meta| {
                meta.mute_problem(request).await
            })?;
            let name = name(&mute.code, &mute.subject);
            let until = utc(mute.until_unix_ms);
            output::show(global.json, &Json(&mute), || {
                format!("health problem {name} is muted until {until}, or until it gets worse\n")
            })
        }
        HealthCommand::Unmute { problem } => {
            let (code, subject) = problem.clone();
            let name = name(&code, &subject);
            let request = UnmuteProblemRequest { code, subject };
            let response = call(global, "unmute the problem", async |meta| {
                meta.unmute_problem(request).await
            })?;
            output::show(global.json, &Json(&response), || {
                format!("health problem {name} is no longer muted\n")
            })
        }
    }
}

fn list(global: &Global) -> Result<(), Failure> {
    let all = call(global, "list the problems", async |meta| match meta.status().await {
        Ok(status) => Ok(Problems {
            problems: status.problems,
            notices: status.notices,
            mutes: status.mutes,
        }),
        // Servers of another cluster give this credential no status, so report the mismatch itself as the problem.
        Err(error) if error.code == Code::ForeignCluster => Ok(Problems {
            problems: vec![Problem::new(ProblemCode::WrongCluster, error.to_string())],
            ..Problems::default()
        }),
        Err(error) => Err(error),
    })?;
    output::show(global.json, &Json(&all), || describe(&all))
}

fn describe(all: &Problems) -> String {
    let mut table = Table::new(&["SEVERITY", "PROBLEM", "AGE", "MESSAGE"]);
    for it in all.problems.iter().chain(&all.notices) {
        let age = it.since_unix_ms.map_or("-".into(), |ms| ago(since(ms)));
        table.row([severity(it), &name(&it.code, &it.subject), &age, &it.message]);
    }
    let mut mutes = Table::new(&["MUTED", "UNTIL", "BY", "REASON"]);
    for it in &all.mutes {
        mutes.row([&name(&it.code, &it.subject), &utc(it.until_unix_ms), &it.by, &it.why]);
    }
    let is_well = all.problems.is_empty() && all.notices.is_empty();
    let problems = if is_well {
        "no problems\n".into()
    } else {
        table.render()
    };
    match all.mutes.is_empty() {
        true => problems,
        false => format!("{problems}\n{}", mutes.render()),
    }
}

fn severity(problem: &Problem) -> &'static str {
    problem.mute.as_ref().map_or(problem.severity().as_str(), |_| "muted")
}

/// Formats `problems` and `notices` as titled lists for `cairn status`.
pub(super) fn lines(problems: &[Problem], notices: &[Problem]) -> String {
    let line = |it: &Problem| {
        let note = match (&it.mute, it.since_unix_ms) {
            (Some(mute), _) if mute.why.is_empty() => format!(" [until {}]", utc(mute.until_unix_ms)),
            (Some(mute), _) => format!(" [until {}: {}]", utc(mute.until_unix_ms), mute.why),
            (None, Some(ms)) => format!(" [for {}]", ago(since(ms))),
            (None, None) => String::new(),
        };
        format!("  {:8}  {}: {}{note}\n", severity(it), it.code, it.message)
    };
    let parts = [("problems", problems), ("notices", notices)]
        .into_iter()
        .filter(|(_, all)| !all.is_empty());
    Vec::from_iter(parts.map(|(title, all)| format!("{title}:\n{}", String::from_iter(all.iter().map(line)))))
        .join("\n")
}
