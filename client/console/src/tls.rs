//! TLS for the console's browser connections. Needs its own certificate, because browsers do not accept the Ed25519
//! certificate of a Cairn credential.

use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;

use cairn_ops::Failure;
use cairn_trust::rustls::pki_types::pem::PemObject as _;
use cairn_trust::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use cairn_trust::rustls::server::ParsedCertificate;
use cairn_trust::rustls::{self, ServerConfig};
use cairn_trust::{atomic_file, browser_certificate, secret_file};

/// Name of the file in the console's directory that holds its self-signed certificate and the key.
pub const OWN_CERTIFICATE_FILE: &str = "tls.pem";

/// TLS server configuration for the console, with a certificate of the operator's or a self-signed one.
#[derive(Debug)]
pub struct Tls {
    pub(crate) config: Arc<ServerConfig>,
    certificate: CertificateDer<'static>,
}

impl Tls {
    /// Loads a certificate chain and its private key from PEM files.
    ///
    /// # Errors
    /// A file cannot be read, the key file is accessible to other users, or the key does not match the certificate.
    pub fn load(chain_file: &Path, key_file: &Path) -> Result<Tls, Failure> {
        let unusable = |path: &Path, why: &dyn Display| {
            Failure::usage(format!("can't use {} for TLS: {why}", path.display()))
                .hint("Specify a certificate and its ECDSA or RSA private key, both in PEM format.")
        };
        let chain = CertificateDer::pem_file_iter(chain_file).and_then(|all| all.collect::<Result<Vec<_>, _>>());
        let chain = chain.map_err(|error| unusable(chain_file, &error))?;
        let certificate = chain
            .first()
            .cloned()
            .ok_or_else(|| unusable(chain_file, &"the file contains no certificate"))?;
        let key = PrivateKeyDer::from_pem_slice(&secret_file::read(key_file)?)
            .map_err(|_| unusable(key_file, &"the file contains no private key"))?;
        #[expect(
            deprecated,
            reason = "`ring` has no post-quantum key exchange, here as on all other ports"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
            .map_err(|error| unusable(key_file, &error))?;
        Ok(Tls {
            config: Arc::new(config),
            certificate,
        })
    }

    /// Loads the self-signed certificate in `dir`. Generates a new one if there is none, or if it lacks one of `names`.
    /// A certificate is otherwise kept, because people have accepted it in their browsers.
    ///
    /// # Errors
    /// The file is unusable, `dir` is not writable, or one of `names` is neither a DNS name nor an IP address.
    pub fn self_signed(dir: &Path, names: &[String]) -> Result<Tls, Failure> {
        if let Some(name) = names.iter().find(|name| ServerName::try_from(name.as_str()).is_err()) {
            return Err(
                Failure::usage(format!("`{name}` is neither a DNS name nor an IP address"))
                    .hint("Correct `names` under [console], or --name."),
            );
        }
        let path = dir.join(OWN_CERTIFICATE_FILE);
        if path.symlink_metadata().is_ok() {
            let hint = format!("Delete {} to get a new certificate.", path.display());
            let tls = Tls::load(&path, &path).map_err(|failure| failure.hint(hint))?;
            if names.iter().all(|name| tls.has_name(name)) {
                return Ok(tls);
            }
        }
        let pem = browser_certificate::generate(names)
            .map_err(|why| Failure::failed(format!("can't generate a certificate: {why}")))?;
        std::fs::create_dir_all(dir)
            .and_then(|()| atomic_file::write(&path, 0o600, &pem))
            .map_err(|error| Failure::unwritable(&path, &error))?;
        Tls::load(&path, &path)
    }

    /// Returns the SHA-256 of the certificate in hex, as browsers show it.
    pub fn fingerprint(&self) -> String {
        browser_certificate::fingerprint_of_der(&self.certificate)
    }

    /// Returns whether the certificate is valid for `host`, the value of an HTTP `Host` header. Any port is ignored.
    pub(crate) fn is_valid_for(&self, host: &str) -> bool {
        let with_port = host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok());
        self.has_name(with_port.map_or(host, |(name, _)| name).trim_matches(['[', ']']))
    }

    fn has_name(&self, name: &str) -> bool {
        match (
            ParsedCertificate::try_from(&self.certificate),
            ServerName::try_from(name),
        ) {
            (Ok(certificate), Ok(name)) => rustls::client::verify_server_name(&certificate, &name).is_ok(),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_self_signed_certificate_is_kept_until_it_lacks_a_name() {
        let dir = tempfile::tempdir().unwrap();
        let load =
            |names: &[&str]| Tls::self_signed(dir.path(), &Vec::from_iter(names.iter().map(|it| it.to_string())));
        let first = load(&["10.0.0.1", "fd00::1", "host1"]).unwrap();
        for host in ["10.0.0.1:7480", "[fd00::1]:7480", "host1"] {
            assert!(first.is_valid_for(host), "{host}");
        }
        assert!(!first.is_valid_for("10.0.0.2:7480"));
        assert_eq!(load(&["10.0.0.1"]).unwrap().fingerprint(), first.fingerprint());
        let moved = load(&["10.0.0.2"]).unwrap();
        assert!(moved.is_valid_for("10.0.0.2:7480") && !moved.is_valid_for("10.0.0.1:7480"));
        assert!(load(&["no name"]).is_err());
    }
}
