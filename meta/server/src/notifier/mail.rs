//! Sends notifications by mail.

use cairn_api::admin::{Notification, NotificationKind};
use cairn_api::{Code, FreeText};
use cairn_meta::leader::deliveries::DeliveryError;
use cairn_meta::limits::TEXT_BYTES_MAX;
use cairn_meta::state::Refusal;
use cairn_meta::state::notifications::{Destination, MailSettings, MailTls};
use lettre::message::Mailbox;
use lettre::message::header::ContentType;
use lettre::transport::smtp::authentication::Credentials;
use lettre::transport::smtp::client::{Certificate, Tls, TlsParameters};
use lettre::transport::smtp::extension::ClientId;
use lettre::transport::smtp::{self, AsyncSmtpTransport};
use lettre::{AsyncTransport as _, Message, Tokio1Executor};

use super::{blocking, root_cause, text};

/// Checks the syntax of the SMTP server's address and of the mail addresses.
pub(crate) fn check_settings(server: &str, settings: &MailSettings) -> Result<(), Refusal> {
    let mut addresses = settings.to.iter().chain([&settings.from]);
    let checked = host_and_port(server).and_then(|_| addresses.try_for_each(|address| mailbox(address).map(drop)));
    checked.map_err(|message| Refusal::new(Code::InvalidArgument, message))
}

fn host_and_port(server: &str) -> Result<(&str, u16), String> {
    let parts = server
        .rsplit_once(':')
        .filter(|(host, _)| !host.is_empty() && !host.contains(['/', '@']));
    let parts = parts.and_then(|(host, port)| Some((host.trim_matches(['[', ']']), port.parse().ok()?)));
    parts.ok_or_else(|| "the SMTP server is not valid: expected HOST:PORT".to_string())
}

fn mailbox(address: &str) -> Result<Mailbox, String> {
    address.parse().map_err(|_| {
        let shown = FreeText(address).truncate(TEXT_BYTES_MAX).to_line();
        format!("`{shown}` is not a valid mail address")
    })
}

/// Sends one mail with all `notifications`. Recipients that the server rejects permanently are skipped, so that one
/// deleted mailbox does not stop the mail to the others. A test must reach all recipients.
pub(super) async fn send(destination: &Destination, notifications: &[Notification]) -> Result<(), DeliveryError> {
    let settings = destination.mail.as_ref().ok_or("the mail settings are missing")?;
    let (host, port) = host_and_port(&destination.server)?;
    let tls = blocking({
        let mode = settings.tls;
        let host = host.to_string();
        let ca_certificates = destination.ca_certificates.clone();
        move || {
            tls(mode, host, &ca_certificates).map_err(|error| format!("can't set up TLS: {}", root_cause(&error, "")))
        }
    });
    let from = mailbox(&settings.from)?;
    let mut builder = AsyncSmtpTransport::<Tokio1Executor>::builder_dangerous(host)
        .port(port)
        .tls(tls.await?)
        .hello_name(hello_name(&cairn_api::host_name(), from.email.domain()));
    if let Some(user) = &settings.user {
        builder = builder.credentials(Credentials::new(user.clone(), destination.secret.expose().to_string()));
    }
    let mail = message(settings, notifications)?;
    let transport: AsyncSmtpTransport<Tokio1Executor> = builder.clone().build();
    let Err(error) = transport.send(mail.clone()).await else {
        return Ok(());
    };
    let is_test = notifications.iter().any(|it| it.kind() == NotificationKind::Test);
    // After a temporary rejection the whole delivery is retried, so that no recipient misses it.
    let is_rejected = matches!(error.status().map(u16::from), Some(550..=554));
    let failure = |error: smtp::Error| DeliveryError {
        message: describe(&error, host),
        is_rejection: matches!(error.status().map(u16::from), Some(550..)),
    };
    if is_test || !is_rejected || settings.to.len() == 1 {
        return Err(failure(error));
    }
    let transport: AsyncSmtpTransport<Tokio1Executor> = builder.allow_partial_recipients(true).build();
    transport.send(mail).await.map_err(failure)?;
    let recipients = settings.to.join(", ");
    tracing::warn!("a mail has not reached all of {recipients}: {}", describe(&error, host));
    Ok(())
}

/// Returns the name for `EHLO`. Many servers reject one that is not fully qualified, so a short host name gets the
/// sender's domain.
fn hello_name(host_name: &str, sender_domain: &str) -> ClientId {
    let is_plain_domain = sender_domain.is_ascii() && !sender_domain.starts_with('[');
    match !host_name.contains('.') && is_plain_domain {
        true => ClientId::Domain(format!("{host_name}.{sender_domain}")),
        false => ClientId::Domain(host_name.to_string()),
    }
}

fn tls(mode: MailTls, host: String, ca_certificates: &str) -> Result<Tls, smtp::Error> {
    let parameters = || {
        let mut builder = TlsParameters::builder(host);
        if !ca_certificates.is_empty() {
            builder = builder.add_root_certificate(Certificate::from_pem(ca_certificates.as_bytes())?);
        }
        builder.build_rustls()
    };
    match mode {
        MailTls::StartTls => parameters().map(Tls::Required),
        MailTls::Implicit => parameters().map(Tls::Wrapper),
        MailTls::None => Ok(Tls::None),
    }
}

fn message(settings: &MailSettings, notifications: &[Notification]) -> Result<Message, String> {
    let from = mailbox(&settings.from)?;
    // Some providers refuse a mail without an id.
    let unique = u128::from_le_bytes(*cairn_trust::random());
    let mut builder = Message::builder()
        .message_id(Some(format!("<{unique:x}@{}>", from.email.domain())))
        .from(from)
        .subject(text::mail_subject(notifications))
        .header(ContentType::TEXT_PLAIN);
    for recipient in &settings.to {
        builder = builder.to(mailbox(recipient)?);
    }
    let built = builder.body(text::mail_body(notifications));
    built.map_err(|error| format!("can't build the mail: {error}"))
}

/// Describes `error` without the text of the server's response, which may repeat the password.
fn describe(error: &smtp::Error, host: &str) -> String {
    match error.status().map(u16::from) {
        Some(code @ (530 | 534 | 535 | 538)) => format!("SMTP status {code}: the server needs TLS or another login"),
        Some(code @ 500..) => format!("SMTP status {code}: the server refuses the sender, a recipient or the mail"),
        Some(code) => format!("SMTP status {code}: the server can't accept the mail now"),
        None if error.is_response() => "the response is not valid SMTP: check the port and the TLS mode".to_string(),
        None => root_cause(error, host),
    }
}

#[cfg(test)]
mod tests {
    use cairn_meta::state::notifications::{ReceiverKind, Secret};
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    /// Runs an SMTP server that rejects the recipient `gone` permanently and `busy` temporarily. Counts the mails that
    /// it accepts.
    async fn serve(listener: TcpListener, mails: &mut usize) {
        while let Ok((stream, _)) = listener.accept().await {
            let (reader, mut writer) = stream.into_split();
            writer.write_all(b"220 ready\r\n").await.unwrap();
            let mut lines = BufReader::new(reader).lines();
            let mut is_data = false;
            while let Ok(Some(line)) = lines.next_line().await {
                let response = match line.as_str() {
                    "." => {
                        is_data = false;
                        *mails += 1;
                        "250 queued\r\n"
                    }
                    _ if is_data => continue,
                    "DATA" => {
                        is_data = true;
                        "354 continue\r\n"
                    }
                    _ if line.contains("<gone@") => "550 no such user\r\n",
                    _ if line.contains("<busy@") => "450 try later\r\n",
                    _ => "250 ok\r\n",
                };
                // The client may close the connection right after `QUIT`.
                let _ = writer.write_all(response.as_bytes()).await;
            }
        }
    }

    /// Sends a notification to `users`. Returns whether that succeeded, and the number of accepted mails.
    async fn deliver(kind: NotificationKind, users: [&str; 2]) -> (bool, usize) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let destination = Destination {
            kind: ReceiverKind::Mail,
            server: listener.local_addr().unwrap().to_string(),
            secret: Secret::default(),
            mail: Some(MailSettings {
                tls: MailTls::None,
                from: "cairn@example.org".into(),
                to: users.map(|user| format!("{user}@example.org")).to_vec(),
                user: None,
            }),
            ca_certificates: String::new(),
        };
        let notifications = [Notification {
            kind: kind.into(),
            ..Notification::default()
        }];
        let mut mails = 0;
        let result = tokio::select! {
            result = send(&destination, &notifications) => result,
            () = serve(listener, &mut mails) => panic!("the server has stopped"),
        };
        (result.is_ok(), mails)
    }

    #[tokio::test]
    async fn a_deleted_mailbox_does_not_stop_the_mail_to_the_others() {
        assert_eq!(deliver(NotificationKind::Started, ["anna", "ben"]).await, (true, 1));
        assert_eq!(deliver(NotificationKind::Started, ["gone", "ben"]).await, (true, 1));
        assert_eq!(deliver(NotificationKind::Started, ["gone", "gone"]).await, (false, 0));
        assert_eq!(deliver(NotificationKind::Started, ["anna", "busy"]).await, (false, 0));
        assert_eq!(deliver(NotificationKind::Test, ["gone", "ben"]).await, (false, 0));
    }

    #[test]
    fn short_host_name_is_qualified_with_the_domain_for_smtp_hello() {
        assert_eq!(hello_name("a", "example.org").to_string(), "a.example.org");
        assert_eq!(hello_name("a.example.net", "example.org").to_string(), "a.example.net");
        assert_eq!(hello_name("a", "[192.0.2.1]").to_string(), "a");
    }
}
