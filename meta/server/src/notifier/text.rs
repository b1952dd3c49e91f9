//! Formats notifications for webhooks, for Slack and for mail.

use cairn_api::Json;
use cairn_api::admin::{Notification, NotificationKind};
use cairn_proto::units::utc;

/// Returns the body of a webhook request.
pub(super) fn json(notification: &Notification) -> String {
    serde_json::to_string(&Json(notification)).expect("an API message has a JSON form")
}

/// Returns the body of a request to a Slack webhook.
pub(super) fn slack(notifications: &[Notification]) -> String {
    let entries = notifications
        .iter()
        .map(|it| format!("*{}* ({})\n{}", headline(it), sender(it), details(it)));
    let text = Vec::from_iter(entries).join("\n\n");
    // Tenants choose some of the names in a message. Unescaped, `<!channel>` would alert everybody.
    let escaped = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    serde_json::json!({ "text": escaped }).to_string()
}

/// Returns the subject of a mail: the headline of the most urgent notification, and the number of the others.
pub(super) fn mail_subject(notifications: &[Notification]) -> String {
    let urgency = |it: &&Notification| (it.kind() != NotificationKind::Ended, it.severity());
    let Some(first) = notifications.iter().rev().max_by_key(urgency) else {
        return String::new();
    };
    match notifications.len() - 1 {
        0 => format!("[{}] {}", sender(first), headline(first)),
        more => format!("[{}] {}, and {more} more", sender(first), headline(first)),
    }
}

/// Returns the text of a mail.
pub(super) fn mail_body(notifications: &[Notification]) -> String {
    let entries = notifications
        .iter()
        .map(|it| format!("{}\n{}\n", headline(it), details(it)));
    Vec::from_iter(entries).join("\n")
}

/// Returns the cluster's name after that of the product, unless it begins with that, as the default name does.
fn sender(notification: &Notification) -> String {
    match &notification.cluster_name {
        name if name.starts_with("cairn") => name.clone(),
        name => format!("cairn {name}"),
    }
}

fn headline(notification: &Notification) -> String {
    let problem = match notification.subject.as_str() {
        "" => notification.code.clone(),
        subject => format!("{}:{subject}", notification.code),
    };
    let severity = notification.severity().as_str();
    match notification.kind() {
        NotificationKind::Started | NotificationKind::Unspecified => format!("{severity}: {problem} started"),
        NotificationKind::Unmuted => format!("{severity}: {problem} is no longer muted"),
        NotificationKind::Ended => format!("resolved: {problem} ended"),
        NotificationKind::Test => "test".to_string(),
    }
}

fn details(notification: &Notification) -> String {
    let since = utc(notification.since_unix_ms);
    match notification.kind() {
        NotificationKind::Test => notification.message.clone(),
        NotificationKind::Ended => format!("From {since} to {}", utc(notification.unix_ms)),
        _ => format!("Since {since}: {}", notification.message),
    }
}

#[cfg(test)]
mod tests {
    use cairn_api::admin::Severity;

    use super::*;

    fn notification(kind: NotificationKind, severity: Severity, code: &str) -> Notification {
        Notification {
            cluster_name: "berlin".into(),
            kind: kind.into(),
            code: code.into(),
            severity: severity.into(),
            message: "guest <!channel> & co".into(),
            ..Notification::default()
        }
    }

    #[test]
    fn default_cluster_name_gets_no_second_prefix() {
        let mut all = [notification(NotificationKind::Test, Severity::Warning, "a")];
        all[0].cluster_name = "cairn-5e0c1a52".into();
        assert_eq!(mail_subject(&all), "[cairn-5e0c1a52] test");
        assert!(slack(&all).contains("*test* (cairn-5e0c1a52)"));
    }

    #[test]
    fn a_name_can_not_mention_anybody_in_slack() {
        let body = slack(&[notification(NotificationKind::Started, Severity::Warning, "a")]);
        assert!(body.contains("guest &lt;!channel&gt; &amp; co"), "{body}");
    }

    #[test]
    fn mail_subject_shows_most_urgent_new_problem() {
        let all = [
            notification(NotificationKind::Ended, Severity::Critical, "a"),
            notification(NotificationKind::Started, Severity::Warning, "b"),
            notification(NotificationKind::Started, Severity::Critical, "c"),
        ];
        assert_eq!(mail_subject(&all), "[cairn berlin] critical: c started, and 2 more");
    }
}
