//! Self-signed certificates for the console. They use ECDSA P-256, because browsers reject Ed25519, and so any chain
//! that ends at the cluster's root.

use cairn_proto::keys::sha256;
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, KeyUsagePurpose};
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair as _};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use zeroize::Zeroizing;

use crate::certificate::pem;

struct EcdsaKey(EcdsaKeyPair);

impl rcgen::PublicKeyData for EcdsaKey {
    fn der_bytes(&self) -> &[u8] {
        self.0.public_key().as_ref()
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_ECDSA_P256_SHA256
    }
}

impl rcgen::SigningKey for EcdsaKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let signature = self.0.sign(&SystemRandom::new(), message);
        Ok(signature.map_err(|_| rcgen::Error::RemoteKeyError)?.as_ref().to_vec())
    }
}

/// Generates a key and a certificate for `names`, which are DNS names or IP addresses. Returns both as one PEM text.
/// Like the cluster's certificates, this one does not expire.
///
/// # Errors
/// A name is not ASCII, or the kernel provides no random numbers.
pub fn generate(names: &[String]) -> Result<Zeroizing<String>, String> {
    let random = SystemRandom::new();
    let algorithm = &ECDSA_P256_SHA256_ASN1_SIGNING;
    let pkcs8 = EcdsaKeyPair::generate_pkcs8(algorithm, &random).map_err(|error| error.to_string())?;
    let key = EcdsaKeyPair::from_pkcs8(algorithm, pkcs8.as_ref(), &random).map_err(|error| error.to_string())?;
    let key_hash = sha256(key.public_key().as_ref());
    let mut params = CertificateParams::new(names.to_vec()).map_err(|error| error.to_string())?;
    params.distinguished_name.push(DnType::CommonName, "Cairn console");
    // Firefox rejects a second certificate with the same issuer and serial number.
    params.serial_number = Some(key_hash[..16].to_vec().into());
    params.key_identifier_method = rcgen::KeyIdMethod::PreSpecified(key_hash[..20].to_vec());
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let certificate = params.self_signed(&EcdsaKey(key)).map_err(|error| error.to_string())?;
    let key_pem = Zeroizing::new(pem("PRIVATE KEY", pkcs8.as_ref()));
    Ok(Zeroizing::new(pem("CERTIFICATE", certificate.der()) + &key_pem))
}

/// Returns the SHA-256 of the first certificate in `pem`, in hex, as browsers show it. `None` if there is none.
pub fn fingerprint(pem: &[u8]) -> Option<String> {
    let certificate = CertificateDer::from_pem_slice(pem).ok()?;
    Some(fingerprint_of_der(&certificate))
}

/// Returns the SHA-256 of a DER-encoded certificate, in hex.
pub fn fingerprint_of_der(certificate: &[u8]) -> String {
    String::from_iter(sha256(certificate).map(|byte| format!("{byte:02x}")))
}
