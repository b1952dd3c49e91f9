//! Issues and verifies X.509 certificates (RFC 5280). The cluster's root key signs each certificate directly, so there
//! are no chains.
//!
//! Claims are encoded as URI subject alternative names: `cairn:cluster/ID`, `cairn:name/NAME`, `cairn:role/ROLE`,
//! `cairn:tenant/T`, `cairn:volume/ID`, `cairn:expires/UNIX_SECONDS` and `cairn:use/session`.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use cairn_proto::ids::{ClusterId, VolumeId};
use cairn_proto::keys::{ClusterKey, Fingerprint, PublicKey, Roots, SecretKey};
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, KeyUsagePurpose, SanType};
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::EndEntityCert;

use crate::limits::CERTIFICATE_BYTES_MAX;
use crate::{Credential, Role, Roles, TrustError, generate_key};

/// DNS name included in every certificate, for TLS clients that verify host names.
pub(crate) const DNS_NAME: &str = "cairn";
/// Suffix of the name in a certificate that a process holding the cluster key issued to itself. Such a name cannot
/// collide with that of a principal (a registered host, person or tool), which never contains `@`.
const SELF_MADE: &str = "@cluster-key";
/// The last second of 9999. In a certificate it means "no expiry" (RFC 5280, 4.1.2.5).
const NEVER_UNIX_S: u64 = 253_402_300_799;

/// The identity and permissions that a certificate grants to its owner. All text is ASCII.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Claims {
    /// Name of the principal (host, person or tool) that owns the certificate.
    pub name: String,
    /// Roles granted to the certificate's owner.
    pub roles: Roles,
    /// Tenants whose volumes the certificate's owner may access. Empty means all tenants.
    pub tenants: Vec<String>,
    /// Volumes that the certificate's owner may open, if it has the `guest` role.
    pub volumes: Vec<VolumeId>,
    /// Expiry time in Unix seconds, or `None` if the certificate never expires.
    pub expires_unix_s: Option<u64>,
    /// Whether the certificate belongs to a session in a console. Only metadata servers accept such a certificate,
    /// because only they know when the session ends.
    pub is_session: bool,
}

impl Claims {
    /// Creates claims that cover all tenants and never expire.
    pub fn new(name: &str, roles: &[Role]) -> Claims {
        Claims {
            name: name.to_string(),
            roles: Roles::of(roles),
            ..Claims::default()
        }
    }

    /// Creates the claims for a certificate that a process holding the cluster key (the cluster's master secret) issues
    /// to itself. The certificate is kept only in that process's memory.
    pub(crate) fn self_issued(name: &str, role: Role) -> Claims {
        Claims::new(&format!("{name}{SELF_MADE}"), &[role])
    }

    /// Whether a process holding the cluster key (the cluster's master secret) issued the certificate to itself. The
    /// owner of such a certificate is not registered in the metadata.
    pub fn is_self_issued(&self) -> bool {
        self.name.ends_with(SELF_MADE)
    }

    /// Returns the name of the credential that the certificate belongs to, or with whose cluster key it was issued.
    pub fn credential(&self) -> &str {
        self.name.strip_suffix(SELF_MADE).unwrap_or(&self.name)
    }

    fn uris(&self, cluster: ClusterId) -> Vec<String> {
        let mut uris = vec![format!("cairn:cluster/{cluster}"), format!("cairn:name/{}", self.name)];
        uris.extend(self.roles.iter().map(|role| format!("cairn:role/{role}")));
        uris.extend(self.tenants.iter().map(|tenant| format!("cairn:tenant/{tenant}")));
        uris.extend(self.volumes.iter().map(|volume| format!("cairn:volume/{volume}")));
        uris.extend(self.expires_unix_s.map(|end| format!("cairn:expires/{end}")));
        uris.extend(self.is_session.then(|| "cairn:use/session".to_string()));
        uris
    }

    fn from_uris<'a>(uris: impl Iterator<Item = &'a str>) -> Option<(ClusterId, Claims)> {
        let mut cluster = None;
        let mut claims = Claims::default();
        for uri in uris {
            match uri.strip_prefix("cairn:")?.split_once('/')? {
                ("cluster", id) => cluster = Some(id.parse().ok()?),
                ("name", name) => claims.name = name.to_string(),
                ("role", role) => claims.roles = claims.roles.with(role.parse().ok()?),
                ("tenant", tenant) => claims.tenants.push(tenant.to_string()),
                ("volume", id) => claims.volumes.push(VolumeId(id.parse().ok()?)),
                ("expires", end) => claims.expires_unix_s = Some(end.parse().ok()?),
                ("use", "session") => claims.is_session = true,
                // Reject unknown claims: one could be a restriction that must not be ignored.
                _ => return None,
            }
        }
        Some((cluster?, claims))
    }
}

/// Identity of a peer, taken from a certificate signed by the cluster's root key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Peer {
    /// Fingerprint of the peer's public key.
    pub fingerprint: Fingerprint,
    /// Claims in the peer's certificate.
    pub claims: Claims,
    /// Root key that signed the peer's certificate.
    pub issuer: PublicKey,
}

impl Peer {
    /// Parses a DER certificate and verifies that one of `roots` signed it for `cluster`. Expiry and revocation are
    /// left to [`Identity::check`](crate::Identity::check).
    ///
    /// # Errors
    /// [`TrustError::ForeignCluster`] or [`TrustError::NotSigned`].
    pub fn of(der: &[u8], cluster: ClusterId, roots: &Roots) -> Result<Peer, TrustError> {
        if der.len() > CERTIFICATE_BYTES_MAX {
            return Err(TrustError::NotSigned);
        }
        let der = CertificateDer::from(der);
        let parsed = EndEntityCert::try_from(&der).map_err(|_| TrustError::NotSigned)?;
        let (theirs, claims) = Claims::from_uris(parsed.valid_uri_names()).ok_or(TrustError::NotSigned)?;
        if theirs != cluster {
            return Err(TrustError::ForeignCluster { ours: cluster, theirs });
        }
        let issuer = roots.0.iter().find(|root| is_signed(&parsed, root));
        match PublicKey::from_spki(&parsed.subject_public_key_info()).zip(issuer) {
            Some((key, &issuer)) => Ok(Peer {
                fingerprint: key.fingerprint(),
                claims,
                issuer,
            }),
            _ => Err(TrustError::NotSigned),
        }
    }
}

/// Whether `root` signed `certificate`. The issuer name and the current time are ignored.
fn is_signed(certificate: &EndEntityCert<'_>, root: &PublicKey) -> bool {
    let spki = root.spki();
    let anchors = [TrustAnchor {
        subject: certificate.issuer().into(),
        // A trust anchor holds the DER content without its tag and length.
        subject_public_key_info: spki[2..].into(),
        name_constraints: None,
    }];
    let time = UnixTime::since_unix_epoch(Duration::ZERO);
    let usage = webpki::KeyUsage::client_auth();
    certificate
        .verify_for_usage(&[webpki::ring::ED25519], &anchors, &[], time, usage, None, None)
        .is_ok()
}

/// A DER-encoded X.509 certificate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Certificate(pub Vec<u8>);

impl Certificate {
    /// Returns the certificate in PEM format, for QEMU, libnbd and curl.
    pub fn pem(&self) -> String {
        pem("CERTIFICATE", &self.0)
    }
}

/// Encodes `der` in PEM format (RFC 7468).
pub(crate) fn pem(label: &str, der: &[u8]) -> String {
    let mut text = String::with_capacity(2 * der.len() + 128);
    text += &format!("-----BEGIN {label}-----\n");
    for line in der.chunks(48) {
        BASE64_STANDARD.encode_string(line, &mut text);
        text.push('\n');
    }
    text + &format!("-----END {label}-----\n")
}

/// The cluster's certificate authority, which holds the private root key. Only an owner of the cluster key can create
/// one.
#[derive(Clone, Debug)]
pub struct Authority {
    cluster: ClusterId,
    root: SecretKey,
}

impl Authority {
    /// Derives the certificate authority of `cluster` from the cluster key.
    pub fn new(cluster: ClusterId, key: &ClusterKey) -> Authority {
        Authority {
            cluster,
            root: key.root(),
        }
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the private root key, which signs certificates.
    pub fn root(&self) -> &SecretKey {
        &self.root
    }

    /// Returns the self-signed root certificate, for clients that need a CA certificate. The result is deterministic.
    pub fn root_certificate(&self) -> Certificate {
        let signed = self.root_params().self_signed(&Signer::new(&self.root));
        Certificate(signed.expect("the root's parameters are fixed").der().to_vec())
    }

    /// Signs a certificate for `key`. `hosts` are DNS names or IP addresses, for clients that verify host names.
    ///
    /// # Panics
    /// A claim or a host is not ASCII. The metadata service checks this before it registers a principal.
    pub fn certify(&self, key: PublicKey, claims: &Claims, hosts: &[String]) -> Certificate {
        let mut params = params(&claims.name, key, claims.expires_unix_s);
        let ascii = |text: &str| text.try_into().expect("claims and hosts are ASCII");
        let host = |host: &String| {
            host.parse()
                .map_or_else(|_| SanType::DnsName(ascii(host)), SanType::IpAddress)
        };
        let names = &mut params.subject_alt_names;
        names.push(SanType::DnsName(ascii(DNS_NAME)));
        names.extend(hosts.iter().map(host));
        names.extend(claims.uris(self.cluster).iter().map(|uri| SanType::URI(ascii(uri))));
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        // TLS 1.3 does not use key encipherment, but QEMU rejects a certificate without this usage.
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        // Only server roles get `ServerAuth`. QEMU and Prometheus do not check roles, and every certificate has the
        // name `cairn`, so with this usage a guest could impersonate an export to other guests.
        let serves = |role| {
            matches!(
                role,
                Role::Meta | Role::Node | Role::Hypervisor | Role::Mover | Role::Operator
            )
        };
        if claims.roles.iter().any(serves) && !claims.is_session {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let issuer = rcgen::Issuer::new(self.root_params(), Signer::new(&self.root));
        let signed = params.signed_by(&Subject(key), &issuer);
        Certificate(signed.expect("the parameters are complete").der().to_vec())
    }

    /// Generates a key and returns a credential with a certificate for it. The credential lists no metadata server, and
    /// the key is not yet registered in the metadata.
    pub fn issue(&self, claims: &Claims, hosts: &[String]) -> Credential {
        let key = generate_key();
        Credential {
            cluster: self.cluster,
            cluster_name: None,
            meta: Vec::new(),
            roots: self.root.public().into(),
            name: claims.name.clone(),
            certificate: self.certify(key.public(), claims, hosts),
            key,
            cluster_key: None,
            old_cluster_key: None,
            former_roots: Vec::new(),
        }
    }

    fn root_params(&self) -> CertificateParams {
        let mut params = params(&format!("Cairn cluster {}", self.cluster), self.root.public(), None);
        params.is_ca = IsCa::Ca(rcgen::BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params
    }
}

/// Builds the common certificate parameters. Validity starts in 1970, so that a wrong clock cannot stop a cluster.
fn params(name: &str, key: PublicKey, expires_unix_s: Option<u64>) -> CertificateParams {
    let fingerprint = key.fingerprint().0;
    let end_unix_s = expires_unix_s.map_or(NEVER_UNIX_S, |end| end.min(NEVER_UNIX_S));
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(fingerprint[..16].to_vec().into());
    params.key_identifier_method = rcgen::KeyIdMethod::PreSpecified(fingerprint[..20].to_vec());
    params.not_before = rcgen::date_time_ymd(1970, 1, 1);
    params.not_after = params.not_before + Duration::from_secs(end_unix_s);
    params
}

/// Formats a Unix time as a UTC date, such as `2027-01-02`.
pub(crate) fn format_date(unix_s: u64) -> String {
    let time = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(unix_s.min(NEVER_UNIX_S));
    time.date().to_string()
}

struct Subject(PublicKey);

impl rcgen::PublicKeyData for Subject {
    fn der_bytes(&self) -> &[u8] {
        &self.0.0
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_ED25519
    }
}

struct Signer<'a>(&'a SecretKey, Subject);

impl Signer<'_> {
    fn new(key: &SecretKey) -> Signer<'_> {
        Signer(key, Subject(key.public()))
    }
}

impl rcgen::PublicKeyData for Signer<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.1.der_bytes()
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        self.1.algorithm()
    }
}

impl rcgen::SigningKey for Signer<'_> {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        Ok(self.0.sign(message).0.to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_certificate_is_accepted_only_where_sessions_are_allowed() {
        let authority = Authority::new(ClusterId([1; 16]), &ClusterKey([1; 32]));
        let server = crate::Identity::new(&authority.issue(&Claims::new("node", &[Role::Node]), &[]));
        let claims = Claims {
            is_session: true,
            ..Claims::new("anna", &[Role::Operator])
        };
        let certificate = authority.issue(&claims, &[]).certificate.0;
        assert!(server.check(Some(&certificate)).is_err());
        assert_eq!(server.check_with_sessions(Some(&certificate)).unwrap().claims, claims);
    }

    #[test]
    fn certificate_claims_round_trip_and_every_byte_is_signed() {
        let claims = Claims {
            tenants: vec!["a".into(), "b".into()],
            volumes: vec![VolumeId(7)],
            expires_unix_s: Some(1_798_848_000),
            ..Claims::new("vm1", &[Role::Guest, Role::Backup])
        };
        let authority = Authority::new(ClusterId([1; 16]), &ClusterKey([1; 32]));
        let issued = authority.issue(&claims, &["10.0.0.1".into(), "host.example".into()]);
        let read = |der: &[u8]| Peer::of(der, issued.cluster, &issued.roots);
        let fingerprint = issued.key.public().fingerprint();
        assert_eq!(
            read(&issued.certificate.0),
            Ok(Peer {
                issuer: issued.roots.newest(),
                fingerprint,
                claims
            })
        );
        for at in 0..issued.certificate.0.len() {
            let mut changed = issued.certificate.0.clone();
            changed[at] ^= 1;
            assert!(read(&changed).is_err(), "byte {at}");
        }
        assert_eq!(read(&authority.root_certificate().0), Err(TrustError::NotSigned));
        assert_eq!(format_date(1_798_848_000), "2027-01-02");
    }
}
