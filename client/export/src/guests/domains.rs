//! Reads the XML of libvirt domains for their backups, by forwarding the metadata leader's orders to the
//! `cairn-libvirt` service.
//!
//! The export sends `describe PROCESS`. It receives the line `described` followed by the XML, or an error message.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use cairn_api::internal::{DomainOrder, DomainXml};
use cairn_api::limits::DOMAIN_XML_BYTES_MAX;
use cairn_proto::guests::Guest;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::watch;

use super::helper;
use crate::limits::REPORTED_DOMAINS_MAX;
use crate::shared::ExportState;

const SUCCESS_LINE: &str = "described\n";

/// The reads that the metadata leader has ordered, by order id, each with its response once it has one.
#[derive(Default)]
pub(super) struct DomainReads(BTreeMap<String, watch::Receiver<Option<DomainXml>>>);

impl DomainReads {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn responses(&self) -> Vec<DomainXml> {
        let ready = self.0.values().filter_map(|response| response.borrow().clone());
        ready.take(REPORTED_DOMAINS_MAX).collect()
    }

    /// Starts the new reads among `orders`, and abandons those that the leader no longer lists.
    pub(super) fn reconcile(&mut self, export: &Arc<ExportState>, orders: Vec<DomainOrder>) {
        let mut former = std::mem::take(&mut self.0);
        for order in orders {
            let id = order.id.clone();
            let response = former.remove(&id).unwrap_or_else(|| start(export.clone(), order));
            self.0.insert(id, response);
        }
    }
}

fn start(export: Arc<ExportState>, order: DomainOrder) -> watch::Receiver<Option<DomainXml>> {
    let (sender, receiver) = watch::channel(None);
    tokio::spawn(async move {
        let guest = order.guest.and_then(|guest| guest.to_guest()).unwrap_or_default();
        let result = tokio::select! {
            result = read_xml(&export, &guest) => result,
            () = sender.closed() => return,
        };
        if let Err(error) = &result {
            tracing::warn!("can't read the XML of {} for its backups: {error}", guest.description);
        }
        sender.send_replace(Some(DomainXml {
            id: order.id,
            failure: result.as_ref().err().map(ToString::to_string),
            xml: result.unwrap_or_default(),
        }));
    });
    receiver
}

async fn read_xml(export: &ExportState, guest: &Guest) -> io::Result<String> {
    let (mut stream, process) = helper::connect(export, guest).await?;
    stream.write_all(format!("describe {process}\n").as_bytes()).await?;
    stream.shutdown().await?;
    let mut reply = Vec::new();
    let limit = SUCCESS_LINE.len() + DOMAIN_XML_BYTES_MAX + 1;
    stream.take(limit as u64).read_to_end(&mut reply).await?;
    parse_reply(&String::from_utf8_lossy(&reply)).map_err(io::Error::other)
}

fn parse_reply(reply: &str) -> Result<String, String> {
    match reply.strip_prefix(SUCCESS_LINE) {
        Some(xml) if xml.len() > DOMAIN_XML_BYTES_MAX => {
            Err(format!("the XML is longer than {DOMAIN_XML_BYTES_MAX} bytes"))
        }
        Some(xml) if xml.trim_end().ends_with("</domain>") => Ok(xml.to_string()),
        None if !reply.trim().is_empty() => Err(reply.trim().to_string()),
        _ => Err("the cairn-libvirt helper exited unexpectedly".to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_xml_is_accepted() {
        let xml = "<domain>\n  <name>web</name>\n</domain>\n";
        assert_eq!(parse_reply(&format!("described\n{xml}")), Ok(xml.to_string()));
        assert_eq!(parse_reply("no such domain\n"), Err("no such domain".to_string()));
        let too_long = format!("described\n{}{xml}", " ".repeat(DOMAIN_XML_BYTES_MAX));
        for reply in ["", "described\n", "described\n<domain>\n  <name>", &too_long] {
            assert!(parse_reply(reply).is_err());
        }
    }
}
