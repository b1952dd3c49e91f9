//! Adapts the XML of a domain to its restored volumes. Relies on the form in which libvirt prints XML: one element on
//! each line, and attributes in single quotes.

use std::collections::BTreeMap;

/// The elements that identify a domain or its own files. libvirt generates new ones for a copy that lacks them.
const IDENTITY_ELEMENTS: [&str; 5] = ["<uuid>", "<genid>", "<entry name='uuid'>", "<mac address=", "<nvram"];

/// The XML of a restored domain.
#[derive(PartialEq, Eq, Debug, Default)]
pub(super) struct RestoredDomain {
    pub(super) xml: String,
    /// The targets, such as `vdb`, of the disks that are not among the restored volumes.
    pub(super) missing_disks: Vec<String>,
}

/// Points the disks of `xml` to the restored volumes, which `new_names` lists by their names in the XML.
///
/// With a `suffix`, the result describes a copy of the domain. Otherwise `virsh define` would replace the original.
pub(super) fn adapt(xml: &str, new_names: &BTreeMap<String, String>, suffix: &str) -> RestoredDomain {
    let mut domain = RestoredDomain::default();
    let mut is_disk_missing = false;
    let mut has_name = false;
    for line in xml.lines() {
        let element = line.trim_start();
        let mut line = line.to_string();
        if element.starts_with("<disk ") {
            is_disk_missing = !matches!(attribute(element, "device"), Some("cdrom" | "floppy"));
        } else if element.starts_with("</disk>") {
            is_disk_missing = false;
        } else if is_disk_missing && element.starts_with("<target ") {
            domain.missing_disks.extend(attribute(element, "dev").map(String::from));
        } else if element.starts_with("<source ")
            && let Some(source) = restored_source(&line, new_names)
        {
            line = source;
            is_disk_missing = false;
        } else if !has_name && element.starts_with("<name>") {
            line = line.replace("</name>", &format!("{suffix}</name>"));
            has_name = true;
        } else if !suffix.is_empty() && is_identity(element) {
            continue;
        }
        domain.xml += &line;
        domain.xml.push('\n');
    }
    domain
}

fn is_identity(element: &str) -> bool {
    let is_closed = element.ends_with("/>") || element.contains("</");
    is_closed && IDENTITY_ELEMENTS.iter().any(|start| element.starts_with(start))
}

fn attribute<'a>(element: &'a str, name: &str) -> Option<&'a str> {
    let (value, _) = element.split_once(&format!(" {name}='"))?.1.split_once('\'')?;
    Some(value)
}

/// Returns the `source` element on `line` with the new name of its volume. `None` if it names no restored volume.
fn restored_source(line: &str, new_names: &BTreeMap<String, String>) -> Option<String> {
    let is_nbd = attribute(line, "protocol") == Some("nbd");
    let reference = |volume: &str| match is_nbd {
        true => format!(" name='{volume}'"),
        false => format!("/vhost/{}.sock'", volume.replace('/', "+")),
    };
    let (old, new) = new_names.iter().find(|(old, _)| line.contains(&reference(old)))?;
    Some(line.replace(&reference(old), &reference(new)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const XML: &str = "\
<domain type='kvm'>
  <name>web</name>
  <uuid>6f1f0c7e-52f5-4a59-9d3c-0d2a4c1b7e01</uuid>
  <devices>
    <disk type='vhostuser' device='disk'>
      <source type='unix' path='/run/cairn/vhost/acme+a.sock'/>
      <target dev='vda' bus='virtio'/>
    </disk>
    <disk type='network' device='disk'>
      <source protocol='nbd' name='acme/a2'/>
      <target dev='vdb' bus='virtio'/>
    </disk>
    <disk type='file' device='disk'>
      <source file='/srv/a.qcow2'/>
      <target dev='vdc' bus='virtio'/>
    </disk>
    <disk type='file' device='cdrom'>
      <target dev='sda' bus='sata'/>
    </disk>
    <interface type='network'>
      <mac address='52:54:00:00:00:01'/>
      <target dev='tap0'/>
    </interface>
  </devices>
</domain>
";

    fn adapted(suffix: &str) -> RestoredDomain {
        let names = ["acme/a", "acme/a2"].map(|name| (name.to_string(), format!("{name}{suffix}")));
        adapt(XML, &names.into(), suffix)
    }

    #[test]
    fn domain_xml_is_unchanged_without_suffix_and_missing_disks_are_reported() {
        assert_eq!(adapted("").xml, XML);
        assert_eq!(adapted("").missing_disks, ["vdc"]);
    }

    #[test]
    fn domain_xml_with_suffix_renames_vm_and_volumes_and_drops_uuid_and_mac() {
        let xml = adapted("2").xml;
        for new in ["<name>web2</name>", "/vhost/acme+a2.sock'", " name='acme/a22'"] {
            assert!(xml.contains(new), "{xml}");
        }
        assert!(!xml.contains("<uuid>") && !xml.contains("<mac"), "{xml}");
    }
}
