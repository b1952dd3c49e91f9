//! `cairn health guests` and `cairn health ack`: list the volumes whose guests are blocked or have received I/O errors,
//! and acknowledge the errors.

use cairn_api::admin::volume_selector::By;
use cairn_api::admin::{AcknowledgeGuestErrorsRequest, AffectedVolume, VolumeSelector};
use cairn_api::{ClientError, Code, Json, MetaClient};
use cairn_ops::Failure;
use serde_json::json;

use super::call;
use crate::args::Global;
use crate::output::{self, Table};

pub(super) fn list(global: &Global) -> Result<(), Failure> {
    let all = call(global, "list the problems of guests", async |meta| {
        meta.all_affected_volumes().await
    })?;
    output::show(global.json, &Json(&all), || table(&all.volumes))
}

fn table(volumes: &[AffectedVolume]) -> String {
    if volumes.is_empty() {
        return "no guest is blocked or has received I/O errors\n".to_string();
    }
    let mut table = Table::new(&["VOLUME", "SEVERITY", "MESSAGE"]);
    for volume in volumes {
        let wait = volume.wait.iter().map(|wait| (wait.critical, &wait.message));
        for (is_critical, message) in wait.chain(volume.errors.iter().map(|it| (it.critical, &it.message))) {
            let severity = if is_critical { "critical" } else { "notice" };
            table.row([volume.volume.as_str(), severity, message.as_str()]);
        }
    }
    table.render()
}

/// Acknowledges the errors of `volume`, or of all volumes that the credential may see.
pub(super) fn acknowledge(global: &Global, volume: Option<&str>) -> Result<(), Failure> {
    let names = call(global, "acknowledge the errors", async |meta| {
        let Some(volume) = volume else {
            return acknowledge_all(meta).await;
        };
        // `cairn health list` shows the problem in this form, and no volume name contains a colon.
        let name = volume.strip_prefix("guest-errors:").unwrap_or(volume).to_string();
        meta.acknowledge_guest_errors(request(By::Name(name.clone()))).await?;
        Ok(vec![name])
    })?;
    output::show(global.json, &json!({ "volumes": names }), || match &names[..] {
        [] => "no guest has received I/O errors: nothing to acknowledge\n".to_string(),
        [name] => format!("acknowledged the guest errors of volume {name}\n"),
        names => format!("acknowledged the guest errors of {} volumes\n", names.len()),
    })
}

/// Returns the names of the volumes whose errors were acknowledged.
async fn acknowledge_all(meta: &MetaClient) -> Result<Vec<String>, ClientError> {
    let mut names = Vec::new();
    let volumes = meta.all_affected_volumes().await?.volumes;
    for volume in volumes.into_iter().filter(|volume| !volume.errors.is_empty()) {
        match meta.acknowledge_guest_errors(request(By::Id(volume.volume_id))).await {
            Ok(_) => names.push(volume.volume),
            // The guest was restarted, or the volume deleted, since the listing.
            Err(error) if matches!(error.code, Code::InvalidArgument | Code::VolumeNotFound) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(names)
}

fn request(by: By) -> AcknowledgeGuestErrorsRequest {
    AcknowledgeGuestErrorsRequest {
        volume: Some(VolumeSelector { by: Some(by) }),
    }
}
