//! The gRPC service `Notifications`: adds, lists, tests and removes the receivers of notifications.

use cairn_api::{Code, admin};
use cairn_meta::convert::invalid;
use cairn_meta::limits::HEARTBEAT_INTERVAL_MS;
use cairn_meta::state::access::Rpc;
use cairn_meta::state::notifications::{
    AddReceiver, Destination, MailSettings, MailTls, Receiver, ReceiverKind, RemoveReceiver, Secret,
};
use cairn_meta::state::{Refusal, State};
use tonic::Status;

use crate::api::call::{Call, refusal_status};
use crate::notifier;

service! {
    "cairn.admin.v1.Notifications" {
        AddReceiver: unary(add_receiver),
        ListReceivers: unary(list_receivers),
        TestReceiver: unary(test_receiver),
        RemoveReceiver: unary(remove_receiver),
    }
}

async fn add_receiver(call: Call, request: admin::AddReceiverRequest) -> Result<admin::Receiver, Status> {
    let name = request.name.clone();
    let response = call.propose(
        move |_, _| Ok(to_command(request)?.into()),
        move |_, cluster| {
            // A command applied in the same batch may already have removed the receiver.
            let receiver = cluster.state.receivers().get(&name);
            receiver
                .map(|it| to_receiver(cluster.state, &name, it))
                .unwrap_or_default()
        },
    );
    response.await
}

async fn list_receivers(call: Call, _: admin::ListReceiversRequest) -> Result<admin::ListReceiversResponse, Status> {
    let response = call.read(|cluster, access| {
        let all = cluster.state.receivers().iter();
        let visible = all.filter(|_| access.permits(Rpc::ListReceivers, "", false));
        let receivers = visible.map(|(name, it)| to_receiver(cluster.state, name, it)).collect();
        Ok(admin::ListReceiversResponse { receivers })
    });
    response.await
}

async fn test_receiver(call: Call, request: admin::TestReceiverRequest) -> Result<admin::TestReceiverResponse, Status> {
    let delivery = call.read_and_update_leader(move |leader, cx, _| leader.test_delivery(cx, &request.name));
    let delivery = delivery.await?;
    notifier::deliver(&call.calls.handle, delivery).await.map_err(|error| {
        let message = format!("the delivery from metadata server {} failed: {error}", call.calls.id);
        refusal_status(Refusal::new(Code::DeliveryFailed, message))
    })?;
    Ok(admin::TestReceiverResponse {})
}

async fn remove_receiver(
    call: Call,
    request: admin::RemoveReceiverRequest,
) -> Result<admin::RemoveReceiverResponse, Status> {
    let remove = RemoveReceiver { name: request.name };
    call.propose(|_, _| Ok(remove.into()), |_, _| admin::RemoveReceiverResponse {})
        .await
}

/// Checks the syntax of the URL, the addresses and the certificates. The state machine checks the rest.
fn to_command(request: admin::AddReceiverRequest) -> Result<AddReceiver, Refusal> {
    let kind = match request.kind() {
        admin::ReceiverKind::Webhook => ReceiverKind::Webhook,
        admin::ReceiverKind::Slack => ReceiverKind::Slack,
        admin::ReceiverKind::Mail => ReceiverKind::Mail,
        admin::ReceiverKind::Heartbeat => ReceiverKind::Heartbeat,
        admin::ReceiverKind::Unspecified => return Err(invalid("the kind of the receiver is missing")),
    };
    let min_severity = request.min_severity().into();
    let secret = String::from_utf8(request.secret).map_err(|_| invalid("the URL or password is not UTF-8"))?;
    notifier::check_certificates(&request.ca_certificates)?;
    let (server, mail) = match request.mail {
        Some(mail) => {
            let settings = MailSettings {
                tls: match mail.tls() {
                    admin::MailTls::Starttls | admin::MailTls::Unspecified => MailTls::StartTls,
                    admin::MailTls::Implicit => MailTls::Implicit,
                    admin::MailTls::None => MailTls::None,
                },
                from: mail.from,
                to: mail.to,
                user: mail.user,
            };
            notifier::check_mail(&mail.server, &settings)?;
            (mail.server, Some(settings))
        }
        None if kind == ReceiverKind::Mail => return Err(invalid("the mail settings are missing")),
        None => (notifier::origin_of(&secret)?, None),
    };
    Ok(AddReceiver {
        name: request.name,
        destination: Destination {
            kind,
            server,
            secret: Secret::new(secret),
            mail,
            ca_certificates: request.ca_certificates,
        },
        min_severity,
        interval_ms: request.interval_ms.unwrap_or(HEARTBEAT_INTERVAL_MS),
    })
}

fn to_receiver(state: &State, name: &str, receiver: &Receiver) -> admin::Receiver {
    let destination = &receiver.destination;
    let kind = match destination.kind {
        ReceiverKind::Webhook => admin::ReceiverKind::Webhook,
        ReceiverKind::Slack => admin::ReceiverKind::Slack,
        ReceiverKind::Mail => admin::ReceiverKind::Mail,
        ReceiverKind::Heartbeat => admin::ReceiverKind::Heartbeat,
    };
    let min_severity = match destination.kind {
        ReceiverKind::Heartbeat => admin::Severity::Unspecified,
        _ => receiver.min_severity.into(),
    };
    let mail = destination.mail.as_ref().map(|mail| admin::MailSettings {
        server: destination.server.clone(),
        tls: match mail.tls {
            MailTls::StartTls => admin::MailTls::Starttls.into(),
            MailTls::Implicit => admin::MailTls::Implicit.into(),
            MailTls::None => admin::MailTls::None.into(),
        },
        from: mail.from.clone(),
        to: mail.to.clone(),
        user: mail.user.clone(),
    });
    admin::Receiver {
        name: name.to_string(),
        kind: kind.into(),
        server: destination.server.clone(),
        mail,
        min_severity: min_severity.into(),
        interval_ms: (destination.kind == ReceiverKind::Heartbeat).then_some(receiver.interval_ms),
        pending: state.pending_notifications(receiver.id) as u64,
        failure: receiver.failure().map(String::from),
    }
}
