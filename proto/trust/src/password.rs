//! Passwords and one-time codes, with which people sign in to a shared console.
//!
//! The process that receives a password stretches it into a [`SignInSecret`]. The metadata servers store only the
//! SHA-256 of that secret. They thus never see a password, and a flood of attempts costs the leader no expensive hash.

use std::num::NonZeroU32;

use cairn_proto::ids::ClusterId;
use cairn_proto::keys::sha256;
use ring::pbkdf2;
use zeroize::Zeroizing;

use crate::limits::{PASSWORD_BYTES_MAX, PASSWORD_CHARS_MIN};

/// Iterations of PBKDF2-HMAC-SHA-256, as OWASP recommends. A change of this number invalidates all passwords.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(600_000).expect("the number is not zero");

/// A stretched password or code. Its owner can sign in, so it is as secret as the password.
pub struct SignInSecret(Zeroizing<[u8; 32]>);

impl SignInSecret {
    /// Stretches the password of the person `name`. Takes about 0.2 s of CPU time. White space around the password is
    /// ignored.
    ///
    /// The salt consists of the random cluster id and the name. A stored salt would have to be fetched before the
    /// sign-in, which would reveal whether the name exists.
    pub fn derive(cluster: ClusterId, name: &str, password: &str) -> SignInSecret {
        let salt = format!("cairn-password-1/{cluster}/{name}");
        let mut secret = Zeroizing::new([0; 32]);
        let password = password.trim().as_bytes();
        pbkdf2::derive(
            pbkdf2::PBKDF2_HMAC_SHA256,
            ITERATIONS,
            salt.as_bytes(),
            password,
            &mut *secret,
        );
        SignInSecret(secret)
    }

    /// Returns the secret as it is sent in a sign-in request.
    pub fn to_vec(&self) -> Vec<u8> {
        self.0.to_vec()
    }

    /// Returns the value that the metadata servers store. It is not sufficient to sign in.
    pub fn verifier(&self) -> [u8; 32] {
        sha256(&*self.0)
    }
}

/// Checks that `password` is acceptable as the new password of `name`.
///
/// # Errors
/// The rule that the password breaks. The message never contains the password.
pub fn check_new(name: &str, password: &str) -> Result<(), String> {
    let password = password.trim();
    let without_name = password.to_lowercase().replace(&name.to_lowercase(), "");
    if password.chars().count() < PASSWORD_CHARS_MIN {
        Err(format!("a password needs at least {PASSWORD_CHARS_MIN} characters"))
    } else if password.len() > PASSWORD_BYTES_MAX {
        Err(format!("a password can have at most {PASSWORD_BYTES_MAX} bytes"))
    } else if password.contains(char::is_control) {
        Err("a password can't contain control characters".to_string())
    } else if std::collections::BTreeSet::from_iter(without_name.chars()).len() < 5 {
        Err("a password needs at least 5 different characters besides the name".to_string())
    } else {
        Ok(())
    }
}

/// Generates a one-time code of 128 random bits.
pub fn generate_code() -> String {
    format!("{:032x}", u128::from_le_bytes(*crate::random()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_secret_depends_on_cluster_and_name() {
        let verifier =
            |cluster, name, password| SignInSecret::derive(ClusterId([cluster; 16]), name, password).verifier();
        let anna = verifier(1, "anna", "correct horse battery");
        // Stored passwords depend on this value. It was computed with Python's `hashlib`.
        assert_eq!(anna[..8], [41, 98, 156, 4, 109, 113, 68, 164]);
        assert_eq!(anna, verifier(1, "anna", " correct horse battery\n"));
        assert_ne!(anna, verifier(2, "anna", "correct horse battery"));
        assert_ne!(anna, verifier(1, "ben", "correct horse battery"));
    }

    #[test]
    fn weak_passwords_are_refused() {
        assert_eq!(check_new("anna", "correct horse battery"), Ok(()));
        let long = "abcdefgh".repeat(40);
        for weak in [
            "",
            "short    x   ",
            "aaaaaaaaaaaaaaaa",
            "Anna1anna2anna3",
            "correct\thorse battery",
            &long,
        ] {
            assert!(check_new("anna", weak).is_err(), "{weak}");
        }
    }
}
