//! `cairn notify`: adds, lists, tests and removes the receivers of notifications about health problems.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use cairn_api::admin::{
    AddReceiverRequest, ListReceiversRequest, MailSettings, MailTls, Receiver, ReceiverKind, RemoveReceiverRequest,
    Severity, TestReceiverRequest,
};
use cairn_api::{Code, Json};
use cairn_cli::config::Span;
use cairn_meta::limits::RECEIVER_CA_BYTES_MAX;
use cairn_ops::Failure;
use clap::{ArgGroup, Args, Subcommand, ValueEnum};

use super::{ago, block_on, call};
use crate::args::{Global, host_port};
use crate::context::meta_client;
use crate::limits::RECEIVER_TEST_DEADLINE;
use crate::output::{self, Table};

#[derive(Subcommand, Debug)]
pub(crate) enum NotifyCommand {
    Add(Box<Add>),
    /// List the receivers, and whether deliveries to them fail
    #[command(visible_alias = "ls", after_help = "Example:\n  cairn notify list")]
    List,
    /// Send a test notification or a heartbeat from the metadata leader, and wait for the result
    #[command(after_help = "Example:\n  cairn notify test ops")]
    Test {
        /// Name of the receiver
        name: String,
    },
    /// Remove a receiver, and discard its pending notifications
    #[command(after_help = "Example:\n  cairn notify remove ops")]
    Remove {
        /// Name of the receiver
        name: String,
    },
}

/// Add a receiver: a webhook, a Slack channel, mail addresses, or a heartbeat URL.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("kind").required(true))]
#[command(after_help = "\
A URL is a secret. Write @FILE instead, to keep it out of the shell history and the process list.

Example:
  cairn notify add chat --slack @slack.url
  cairn notify add pager --webhook @pager.url --severity critical
  cairn notify add ops --mail ops@example.org --from cairn@example.org --smtp mail.example.org:587
  cairn notify add pulse --heartbeat @heartbeat.url")]
pub(crate) struct Add {
    /// Name of the new receiver
    name: String,
    /// POST each notification as JSON to this URL
    #[arg(long, value_name = "URL", group = "kind")]
    webhook: Option<String>,
    /// POST notifications to this incoming webhook of Slack, or of a service that accepts its form
    #[arg(long, value_name = "URL", group = "kind")]
    slack: Option<String>,
    /// GET this URL periodically, so that a service outside the cluster notices when the requests stop
    #[arg(long, value_name = "URL", group = "kind")]
    heartbeat: Option<String>,
    /// Send mail to these addresses (comma-separated)
    #[arg(long, value_name = "ADDRESSES", group = "kind", value_delimiter = ',', requires_all = ["smtp", "from"])]
    mail: Vec<String>,
    /// Lowest severity of the problems to send [default: warning]
    #[arg(long, value_enum, conflicts_with = "heartbeat")]
    severity: Option<MinSeverity>,
    /// Time between two heartbeats: 1s to 1d [default: 1m]
    #[arg(long, value_name = "TIME", conflicts_with_all = ["webhook", "slack", "mail"])]
    every: Option<Span>,
    /// SMTP server
    #[arg(long, value_name = "HOST:PORT", value_parser = host_port, conflicts_with_all = URL_OPTIONS)]
    smtp: Option<String>,
    /// Address of the sender
    #[arg(long, value_name = "ADDRESS", conflicts_with_all = URL_OPTIONS)]
    from: Option<String>,
    /// Encryption of the connection to the SMTP server [default: implicit on port 465, otherwise starttls]
    #[arg(long, value_enum, conflicts_with_all = URL_OPTIONS)]
    tls: Option<TlsMode>,
    /// User name for the login to the SMTP server
    #[arg(long, value_name = "NAME", requires = "password_file", conflicts_with_all = URL_OPTIONS)]
    user: Option<String>,
    /// File that contains the password of that user
    #[arg(long, value_name = "FILE", requires = "user", conflicts_with_all = URL_OPTIONS)]
    password_file: Option<PathBuf>,
    /// PEM file with certificates to trust in addition to those of the metadata hosts
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

/// The options that select a receiver with a URL.
const URL_OPTIONS: [&str; 3] = ["webhook", "slack", "heartbeat"];

#[derive(ValueEnum, Clone, Copy, Debug)]
enum MinSeverity {
    Notice,
    Warning,
    Critical,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum TlsMode {
    Starttls,
    Implicit,
    None,
}

pub(crate) fn run(global: &Global, command: &NotifyCommand) -> Result<(), Failure> {
    match command {
        NotifyCommand::Add(args) => {
            let request = args.request()?;
            let added = call(global, "add the receiver", async |meta| {
                meta.add_receiver(request).await
            })?;
            let name = &args.name;
            output::show(global.json, &Json(&added), || {
                format!("added receiver {name}: check it with `cairn notify test {name}`\n")
            })
        }
        NotifyCommand::List => {
            let all = call(global, "list the receivers", async |meta| {
                meta.list_receivers(ListReceiversRequest {}).await
            })?;
            output::show(global.json, &Json(&all), || table(&all.receivers))
        }
        NotifyCommand::Test { name } => test(global, name),
        NotifyCommand::Remove { name } => {
            let request = RemoveReceiverRequest { name: name.clone() };
            let response = call(global, "remove the receiver", async |meta| {
                meta.remove_receiver(request).await
            })?;
            output::show(global.json, &Json(&response), || format!("removed receiver {name}\n"))
        }
    }
}

fn test(global: &Global, name: &str) -> Result<(), Failure> {
    let meta = meta_client(global)?;
    let request = TestReceiverRequest { name: name.to_string() };
    let tested = block_on(async {
        // This call finds the leader with the usual timeouts, which would cut a slow delivery short.
        meta.list_receivers(ListReceiversRequest {}).await?;
        let patient = meta.clone().with_attempt_deadline(RECEIVER_TEST_DEADLINE);
        patient.test_receiver(request).await
    });
    let response = tested.map_err(|error| {
        let failure = Failure::of_meta("test the receiver", &meta.endpoints(), &error);
        match error.code {
            Code::DeliveryFailed => failure.hint(
                "Check that each metadata host can reach the receiver. To change its settings, remove it and add it \
                 again.",
            ),
            _ => failure,
        }
    })?;
    output::show(global.json, &Json(&response), || {
        format!("receiver {name} has accepted the test\n")
    })
}

impl Add {
    fn request(&self) -> Result<AddReceiverRequest, Failure> {
        let urls = [
            (ReceiverKind::Webhook, &self.webhook),
            (ReceiverKind::Slack, &self.slack),
            (ReceiverKind::Heartbeat, &self.heartbeat),
        ];
        let (kind, secret) = match urls.into_iter().find_map(|(kind, url)| Some((kind, url.as_ref()?))) {
            Some((kind, url)) => match url.strip_prefix('@') {
                Some(path) => (kind, read(Path::new(path))?),
                None => (kind, url.clone()),
            },
            None => (
                ReceiverKind::Mail,
                self.password_file.as_deref().map_or(Ok(String::new()), read)?,
            ),
        };
        let min_severity = match self.severity {
            Some(MinSeverity::Notice) => Severity::Notice,
            Some(MinSeverity::Warning) | None => Severity::Warning,
            Some(MinSeverity::Critical) => Severity::Critical,
        };
        Ok(AddReceiverRequest {
            name: self.name.clone(),
            kind: kind.into(),
            secret: secret.into_bytes(),
            mail: self.smtp.as_deref().map(|server| self.mail_settings(server)),
            min_severity: min_severity.into(),
            interval_ms: self.every.map(Span::as_ms),
            ca_certificates: self.ca_file.as_deref().map_or(Ok(String::new()), read)?,
        })
    }

    fn mail_settings(&self, server: &str) -> MailSettings {
        let tls = match self.tls {
            None if server.ends_with(":465") => MailTls::Implicit,
            Some(TlsMode::Starttls) | None => MailTls::Starttls,
            Some(TlsMode::Implicit) => MailTls::Implicit,
            Some(TlsMode::None) => MailTls::None,
        };
        MailSettings {
            server: server.to_string(),
            tls: tls.into(),
            from: self.from.clone().unwrap_or_default(),
            to: self.mail.clone(),
            user: self.user.clone(),
        }
    }
}

/// Reads a URL, a password or certificates from a file, without the line break at its end.
fn read(path: &Path) -> Result<String, Failure> {
    let unreadable = |why: String| Failure::usage(format!("can't read {}: {why}", path.display()));
    let mut text = String::new();
    File::open(path)
        .and_then(|file| file.take(RECEIVER_CA_BYTES_MAX as u64 + 1).read_to_string(&mut text))
        .map_err(|error| unreadable(error.to_string()))?;
    match text.trim_end_matches(['\r', '\n']) {
        _ if text.len() > RECEIVER_CA_BYTES_MAX => Err(unreadable(format!("it exceeds {RECEIVER_CA_BYTES_MAX} bytes"))),
        "" => Err(unreadable("it is empty".to_string())),
        content => Ok(content.to_string()),
    }
}

fn table(receivers: &[Receiver]) -> String {
    if receivers.is_empty() {
        return "no receivers: add one with `cairn notify add`\n".to_string();
    }
    let mut table = Table::new(&["NAME", "KIND", "TO", "SENDS", "PENDING", "FAILURE"]).right(&[4]);
    for it in receivers {
        let to = it
            .mail
            .as_ref()
            .map(|mail| format!("{} via {}", mail.to.join(","), it.server));
        let sends = match (it.interval_ms, it.min_severity()) {
            (Some(interval_ms), _) => format!("every {}", ago(interval_ms)),
            (None, Severity::Critical) => "critical".to_string(),
            (None, severity) => format!("{} and above", severity.as_str()),
        };
        table.row([
            it.name.clone(),
            format!("{:?}", it.kind()).to_lowercase(),
            to.unwrap_or_else(|| it.server.clone()),
            sends,
            it.pending.to_string(),
            super::or_dash(&it.failure).to_string(),
        ]);
    }
    table.render()
}
