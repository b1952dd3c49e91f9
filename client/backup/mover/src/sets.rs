//! Stores the name and the domain of a VM with the backup of each of its volumes, and reads the domain back.
//!
//! Every member has its own copy of the XML, so that the set depends on no further object.

use std::collections::BTreeMap;

use cairn_api::admin::{BackupDomain, StoredBackup};
use cairn_api::internal::{FinishJobRequest, MoverJob};
use cairn_backup::limits::TEXT_BYTES_MAX;
use cairn_backup::{BackupRequest, Catalog, Group, Result, Store};

use crate::maintenance::{append_note, parse};

/// Prefix of the settings that hold the pieces of the XML. A setting is too short for all of it.
const XML_PREFIX: &str = "domain_xml.";
/// Setting that holds the volume's name at the time of the backup, which is its name in the XML.
const VOLUME_KEY: &str = "domain_volume";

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
        let settings = &mut request.volume.settings;
        settings.extend(split_xml(&set.domain_xml));
        settings.insert(VOLUME_KEY.to_string(), order.volume.clone());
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
    let settings = &reader.volume().settings;
    entry.domain = settings.get(VOLUME_KEY).map(|volume| BackupDomain {
        xml: join_xml(settings),
        volume: volume.clone(),
    });
    Ok(())
}

fn split_xml(mut xml: &str) -> BTreeMap<String, String> {
    let mut pieces = BTreeMap::new();
    while !xml.is_empty() {
        let mut ends = (1..=xml.len().min(TEXT_BYTES_MAX)).rev();
        let end = ends.find(|end| xml.is_char_boundary(*end));
        let (piece, rest) = xml.split_at(end.expect("a character has at most four bytes"));
        pieces.insert(format!("{XML_PREFIX}{:02}", pieces.len()), piece.to_string());
        xml = rest;
    }
    pieces
}

fn join_xml(settings: &BTreeMap<String, String>) -> String {
    let pieces = settings.iter().filter(|(key, _)| key.starts_with(XML_PREFIX));
    pieces.map(|(_, piece)| piece.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use cairn_api::limits::DOMAIN_XML_BYTES_MAX;

    use super::*;

    #[test]
    fn the_longest_xml_survives_its_pieces() {
        let xml = String::from_iter((0..DOMAIN_XML_BYTES_MAX / 8).map(|number| format!("€{number:05}")));
        let pieces = split_xml(&xml);
        assert!(pieces.len() > 10 && pieces.values().all(|it| it.len() <= TEXT_BYTES_MAX));
        assert_eq!(join_xml(&pieces), xml);
    }
}
