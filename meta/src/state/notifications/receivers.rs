//! The receivers of notifications, and the commands that add and remove them.

use std::collections::BTreeSet;
use std::fmt;

use cairn_api::Code;
use cairn_proto::codec::DecodeError;

use super::ProblemKey;
use crate::limits::{
    HEARTBEAT_INTERVAL_MS_RANGE, MAIL_RECIPIENTS_MAX, RECEIVER_CA_BYTES_MAX, RECEIVER_NAME_BYTES_MAX,
    RECEIVER_SECRET_BYTES_MAX, RECEIVERS_MAX, TEXT_BYTES_MAX,
};
use crate::state::codec::{Codec, Decoder, Encoder, numbered, record};
use crate::state::events::{Event, EventDetails};
use crate::state::monitoring::severity::Severity;
use crate::state::samples::{Sample, SchemaFacts};
use crate::state::volumes::labels::check_text;
use crate::state::{Outcome, Refusal, State, is_name};

/// A URL or a password. The type has no `Display`, and its `Debug` output hides the value.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Secret(String);

impl Secret {
    /// Wraps `text`.
    pub fn new(text: String) -> Secret {
        Secret(text)
    }

    /// Returns the value, which must go only to the receiver, or to the export that checks it.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

impl Codec for Secret {
    fn encode(&self, out: &mut Encoder) {
        self.0.encode(out);
    }

    fn decode(reader: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        Codec::decode(reader).map(Secret)
    }
}

impl Sample for Secret {
    fn sample(seed: u8, facts: &mut SchemaFacts) -> Self {
        Secret(Sample::sample(seed, facts))
    }
}

record! {
    /// Identifies a receiver. Unlike its name, the id is never reused.
    #[derive(Copy, PartialOrd, Ord)]
    pub struct ReceiverId {
        pub number: u64,
    }
}

numbered! {
    /// The way in which a receiver is notified.
    pub enum ReceiverKind {
        /// An HTTP POST of each notification as JSON.
        Webhook = 1,
        /// An HTTP POST in the form of Slack's incoming webhooks.
        Slack = 2,
        /// A mail through an SMTP server.
        Mail = 3,
        /// A periodic HTTP GET, without problems.
        Heartbeat = 4,
    }
}

numbered! {
    /// The encryption of the connection to an SMTP server.
    pub enum MailTls {
        /// The connection must be upgraded with STARTTLS.
        StartTls = 1,
        /// The connection uses TLS from its start.
        Implicit = 2,
        /// The connection is not encrypted.
        None = 3,
    }
}

record! {
    /// The settings that only a mail receiver has.
    pub struct MailSettings {
        pub tls: MailTls,
        /// Address of the sender.
        pub from: String,
        /// Addresses of the recipients.
        pub to: Vec<String>,
        /// User name for the login; `None` if the server needs no login.
        pub user: Option<String>,
    }
}

record! {
    /// The place to which notifications go, and the means to reach it.
    pub struct Destination {
        pub kind: ReceiverKind,
        /// The scheme, host and port of the URL, or the SMTP server as `host:port`.
        pub server: String,
        /// The URL, or the password of the mail user. Empty in a backup of the metadata.
        pub secret: Secret,
        /// Present if `kind` is `Mail`.
        pub mail: Option<MailSettings>,
        /// Certificates in PEM format to trust in addition to those of the system; may be empty.
        pub ca_certificates: String,
    }
}

record! {
    /// A receiver of notifications or heartbeats.
    pub struct Receiver {
        pub id: ReceiverId,
        pub destination: Destination,
        /// Lowest severity of the problems that are sent.
        pub min_severity: Severity,
        /// Time between two heartbeats in milliseconds; unused by other kinds.
        pub interval_ms: u64,
        /// The open problems whose start was queued for this receiver.
        pub announced: BTreeSet<ProblemKey>,
        /// The problems in `announced` that have been muted since.
        pub muted: BTreeSet<ProblemKey>,
        /// The reason why deliveries fail, if they do.
        pub delivery_error: Option<String>,
    }
}

record! {
    /// Command that adds a receiver. The fields are those of [`Receiver`].
    pub struct AddReceiver {
        pub name: String,
        pub destination: Destination,
        pub min_severity: Severity,
        pub interval_ms: u64,
    }
}

record! {
    /// Command that removes a receiver, and discards its pending notifications.
    pub struct RemoveReceiver {
        pub name: String,
    }
}

impl ReceiverKind {
    /// Returns the name of the kind as shown to users.
    pub fn as_str(self) -> &'static str {
        match self {
            ReceiverKind::Webhook => "webhook",
            ReceiverKind::Slack => "slack",
            ReceiverKind::Mail => "mail",
            ReceiverKind::Heartbeat => "heartbeat",
        }
    }
}

impl Destination {
    /// Whether the URL or password is missing, as it is after a recovery from a backup.
    pub fn lacks_secret(&self) -> bool {
        self.secret.0.is_empty() && self.mail.as_ref().is_none_or(|mail| mail.user.is_some())
    }

    fn check(&self) -> Result<(), Refusal> {
        check_text(&self.server, "the server", TEXT_BYTES_MAX)?;
        check_text(&self.secret.0, "the URL or password", RECEIVER_SECRET_BYTES_MAX)?;
        if self.ca_certificates.len() > RECEIVER_CA_BYTES_MAX {
            return invalid(format!(
                "the certificates must have at most {RECEIVER_CA_BYTES_MAX} bytes"
            ));
        }
        if self.mail.is_some() != (self.kind == ReceiverKind::Mail) {
            return invalid("a mail receiver needs mail settings, and no other receiver may have them");
        }
        if self.lacks_secret() {
            return invalid("the URL or password must not be empty");
        }
        self.mail.as_ref().map_or(Ok(()), MailSettings::check)
    }
}

impl MailSettings {
    fn check(&self) -> Result<(), Refusal> {
        if !(1..=MAIL_RECIPIENTS_MAX).contains(&self.to.len()) {
            return invalid(format!("a mail receiver needs 1 to {MAIL_RECIPIENTS_MAX} recipients"));
        }
        if self.user.is_some() && self.tls == MailTls::None {
            return invalid("a login without TLS would expose the password: use TLS, or a server that needs no login");
        }
        let mut texts = self.to.iter().chain([&self.from]).chain(&self.user);
        texts.try_for_each(|text| check_text(text, "a mail address or user name", TEXT_BYTES_MAX))
    }
}

impl Receiver {
    /// Returns the reason why the receiver gets no notifications, or `None` if no fault is known.
    pub fn failure(&self) -> Option<&str> {
        match self.destination.lacks_secret() {
            true => Some("its URL or password is not in the backup from which the metadata was recovered"),
            false => self.delivery_error.as_deref(),
        }
    }

    /// Whether the receiver gets problems of this severity.
    pub(crate) fn accepts(&self, severity: Severity) -> bool {
        self.destination.kind != ReceiverKind::Heartbeat && severity >= self.min_severity
    }
}

fn invalid(message: impl Into<String>) -> Result<(), Refusal> {
    Err(Refusal::new(Code::InvalidArgument, message))
}

impl State {
    /// Returns the receiver with this name.
    ///
    /// # Errors
    /// `receiver-not-found`.
    pub fn receiver(&self, name: &str) -> Result<&Receiver, Refusal> {
        self.receivers().get(name).ok_or_else(|| {
            let name = String::from_iter(name.escape_debug().take(RECEIVER_NAME_BYTES_MAX));
            let message = format!("receiver `{name}` not found: `cairn notify list` shows the receivers");
            Refusal::new(Code::ReceiverNotFound, message)
        })
    }

    pub(in crate::state) fn add_receiver(&mut self, time_ms: u64, command: &AddReceiver) -> Result<Outcome, Refusal> {
        let name = &command.name;
        if !is_name(name, RECEIVER_NAME_BYTES_MAX) {
            let message = format!(
                "the name of a receiver must have 1 to {RECEIVER_NAME_BYTES_MAX} letters, digits, `-`, `_` or `.`, \
                 and begin with a letter or digit"
            );
            return Err(Refusal::new(Code::InvalidName, message));
        }
        command.destination.check()?;
        if !HEARTBEAT_INTERVAL_MS_RANGE.contains(&command.interval_ms) {
            invalid("the interval of a heartbeat must be between 1 s and 1 day")?;
        }
        if self.receivers().contains_key(name) {
            let message = format!("receiver `{name}` already exists: run `cairn notify remove {name}` to replace it");
            return Err(Refusal::new(Code::NameTaken, message));
        }
        if self.receivers().len() >= RECEIVERS_MAX {
            let message = format!("at most {RECEIVERS_MAX} receivers are allowed: remove one first");
            return Err(Refusal::new(Code::TooMany, message));
        }
        let receiver = Receiver {
            id: ReceiverId {
                number: self.notifications.next_id(),
            },
            destination: command.destination.clone(),
            min_severity: command.min_severity,
            interval_ms: command.interval_ms,
            announced: BTreeSet::new(),
            muted: BTreeSet::new(),
            delivery_error: None,
        };
        self.notifications.receivers.insert(name.clone(), receiver);
        let details = EventDetails::ReceiverAdded {
            receiver: name.clone(),
            kind: command.destination.kind,
        };
        self.log_event(Event::new(time_ms, details));
        self.notify_open_problems(time_ms);
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn remove_receiver(
        &mut self,
        time_ms: u64,
        command: &RemoveReceiver,
    ) -> Result<Outcome, Refusal> {
        let id = self.receiver(&command.name)?.id;
        self.notifications.receivers.remove(&command.name);
        self.notifications.discard_through(id, u64::MAX);
        let receiver = command.name.clone();
        self.log_event(Event::new(time_ms, EventDetails::ReceiverRemoved { receiver }));
        Ok(Outcome::Done)
    }
}
