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
use cairn_trust::secret_file;

/// TLS server configuration for the console, built from a certificate and key that the operator supplies.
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

    /// Returns whether the certificate is valid for `host`, the value of an HTTP `Host` header. Any port is ignored.
    pub(crate) fn is_valid_for(&self, host: &str) -> bool {
        let with_port = host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok());
        let name = with_port.map_or(host, |(name, _)| name).trim_matches(['[', ']']);
        match (
            ParsedCertificate::try_from(&self.certificate),
            ServerName::try_from(name),
        ) {
            (Ok(certificate), Ok(name)) => rustls::client::verify_server_name(&certificate, &name).is_ok(),
            _ => false,
        }
    }
}
