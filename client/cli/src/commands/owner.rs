//! Splits the free-text descriptions of clients and guests into a name and a host, for tables.

/// Placeholder shown in a table's host column when a client's free-text description does not name its host.
const NO_HOST: &str = "-";

/// Splits a client's free-text description, `PROGRAM on HOST …` or `PROGRAM on node HOST`, into a name and a host for
/// display in a table.
pub(super) fn client(description: &str) -> (String, String) {
    let Some((program, rest)) = description.split_once(" on ") else {
        return (description.to_string(), NO_HOST.to_string());
    };
    // In `on node (process 7)`, the host itself is called `node`.
    let node = rest.strip_prefix("node ").filter(|it| !it.starts_with('('));
    let rest = node.unwrap_or(rest);
    let (host, details) = rest.split_at(rest.find([' ', ',']).unwrap_or(rest.len()));
    (format!("{program}{details}"), host.to_string())
}

/// Splits the free-text description of a VM or tool that uses a volume, `GUEST at CLIENT`, into a name and a host for
/// display in a table. The host is that of `CLIENT`, the process that serves the volume to it.
pub(super) fn guest(description: &str) -> (String, String) {
    match description.rsplit_once(" at ") {
        Some((name, served_by)) if served_by.contains(" on ") => (name.to_string(), client(served_by).1),
        _ => (description.to_string(), NO_HOST.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptions_are_split_into_name_and_host() {
        let export = "cairn serve export on vm (process 6045)";
        for ((name, host), expected) in [
            (client(export), ("cairn serve export (process 6045)", "vm")),
            (client("repair worker on node n1"), ("repair worker", "n1")),
            (client("export on node (process 7)"), ("export (process 7)", "node")),
            (client("process 7"), ("process 7", "-")),
            (
                guest(&format!("fio (process 1) at {export}")),
                ("fio (process 1)", "vm"),
            ),
            (guest("fio at process 7"), ("fio at process 7", "-")),
        ] {
            assert_eq!((name.as_str(), host.as_str()), expected);
        }
    }
}
