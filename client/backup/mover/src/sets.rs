//! Stores the name and the domain of a VM with the backup of each of its volumes, and reads the domain back.
//!
//! Every member has its own copy of the XML, so that the set depends on no further object.

use cairn_api::admin::{BackupDomain, StoredBackup};
use cairn_api::internal::{FinishJobRequest, MoverJob};
use cairn_backup::{BackupRequest, Catalog, Group, Result, Store};
use prost::Message as _;

use crate::maintenance::{append_note, parse};

/// Marks the backup of `request` as a member of its job's set, if the job has one.
pub(crate) fn add_to_request(
    order: &MoverJob,
    request: &mut BackupRequest,
    report: &mut FinishJobRequest,
) -> Result<()> {
    let Some(set) = &order.set else { return Ok(()) };
    request.label.set = Some(set.name.clone());
    request.label.group = Some(Group {
        id: parse(&set.id)?,
        volumes: order.group_volumes,
    });
    if !set.domain_xml.is_empty() {
        let domain = BackupDomain {
            xml: set.domain_xml.clone(),
            volume: order.volume.clone(),
        };
        request.volume.domain = domain.encode_to_vec();
    }
    if let Some(failure) = &set.domain_failure {
        let content = if set.domain_xml.is_empty() { "no" } else { "earlier" };
        append_note(
            report,
            format_args!("warning: the backup has {content} XML of its domain, which could not be read: {failure}"),
        );
    }
    Ok(())
}

/// Reads the domain of the backup `name` in `catalog`, and adds it to that backup's entry in `listed`.
pub(crate) async fn add_domain(
    store: &Store,
    catalog: &Catalog,
    name: &str,
    listed: &mut [StoredBackup],
) -> Result<()> {
    let Some(entry) = listed.iter_mut().find(|it| it.name == name) else {
        return Ok(());
    };
    let reader = store.reader(catalog.series, catalog.find(name)?, false).await?;
    entry.domain = BackupDomain::decode(&reader.volume().domain[..])
        .ok()
        .filter(|it| !it.xml.is_empty());
    Ok(())
}
