//! The commands for hosts that use a volume over NVMe/TCP: `cairn volume allow` and `cairn volume deny`.

pub(super) mod allow;
pub(super) mod deny;
mod secret;
pub(super) mod text;

use cairn_proto::nvme::{NQN_BYTES_MAX, is_valid_nqn};

/// Parses the argument of `--host`.
fn host_nqn(text: &str) -> Result<String, String> {
    is_valid_nqn(text).then(|| text.to_string()).ok_or_else(|| {
        format!(
            "expected an NQN, which starts with `nqn.` and has at most {NQN_BYTES_MAX} printable ASCII characters \
             without spaces: see /etc/nvme/hostnqn on Linux, or `esxcli nvme info get`"
        )
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use crate::args::Cli;

    #[test]
    fn allow_and_deny_reject_missing_or_conflicting_host_and_secret_options() {
        for (line, is_valid) in [
            ("allow v --host nqn.a --secret-out f", true),
            (
                "allow v --host nqn.a --secret-file f --from 10.0.0.1 --from fd00::/64",
                true,
            ),
            ("allow v --host nqn.a --no-secret --from 10.0.0.0/24 --family vm", true),
            ("allow v --host nqn.a --from 10.0.0.1", false),
            ("allow v --host nqn.a --no-secret", false),
            ("allow v --host nqn.a --secret-out f --secret-file g", false),
            ("allow v --host iqn.a --secret-out f", false),
            ("deny v --host nqn.a", true),
            ("deny v --all", true),
            ("deny v", false),
            ("deny v --all --host nqn.a", false),
        ] {
            let parsed = Cli::try_parse_from(format!("cairn volume {line}").split(' '));
            assert_eq!(parsed.is_ok(), is_valid, "{line}");
        }
    }
}
