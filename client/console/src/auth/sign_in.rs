//! Checks a password or a code with the metadata servers, which then certify a new key for the session.

use std::io::Write as _;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Mutex;

use axum::http::StatusCode;
use cairn_api::admin::SignInRequest;
use cairn_api::{ClientError, Code, MetaClient};
use cairn_proto::keys::Roots;
use cairn_trust::limits::PASSWORD_BYTES_MAX;
use cairn_trust::password::{self, SignInSecret};
use cairn_trust::throttle::Throttle;
use cairn_trust::{Certificate, Credential, generate_key};
use tempfile::NamedTempFile;
use tokio::time::Instant;

use super::forms::Form;
use crate::limits::{FAILED_SIGN_INS_PER_ADDRESS, NAME_BYTES_MAX, SIGN_IN_DEADLINE};
use crate::lock;
use crate::params::Params;

/// A submitted sign-in form.
pub(super) struct Attempt {
    pub(super) form: Form,
    pub(super) params: Params,
    pub(super) from: IpAddr,
}

/// The reason why a sign-in has failed, in a form that anybody may see.
pub(super) struct Rejection {
    pub(super) code: StatusCode,
    pub(super) message: String,
}

impl Rejection {
    pub(super) fn new(code: StatusCode, message: impl Into<String>) -> Rejection {
        Rejection {
            code,
            message: message.into(),
        }
    }

    fn wrong_password() -> Rejection {
        Rejection::new(StatusCode::UNAUTHORIZED, "The name or the password is wrong.")
    }

    fn unavailable(cause: &dyn std::fmt::Display) -> Rejection {
        tracing::warn!("can't complete a sign-in: {cause}");
        let message = "The console can't sign you in now. Run `cairn status`, and see the log of the console.";
        Rejection::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    fn of_meta(error: ClientError) -> Rejection {
        match error.code {
            Code::TooMany => Rejection::new(StatusCode::TOO_MANY_REQUESTS, format!("Sign-in refused: {error}.")),
            _ => Rejection::unavailable(&error),
        }
    }
}

impl Attempt {
    pub(super) fn name(&self) -> &str {
        self.params.get("name")
    }

    /// Makes the checks that need neither a hash nor the cluster.
    pub(super) fn validate(&self) -> Result<(), Rejection> {
        let name = self.name();
        let password = self.params.get("password");
        let is_name = (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(|c| c.is_ascii_graphic());
        if !is_name || !(1..=PASSWORD_BYTES_MAX).contains(&password.len()) {
            return Err(Rejection::wrong_password());
        }
        let checked = match self.form {
            Form::SignIn => Ok(()),
            Form::ChangePassword if self.params.get("new") != self.params.get("repeated") => {
                Err("the two new passwords differ".to_string())
            }
            Form::ChangePassword => password::check_new(name, self.params.get("new")),
        };
        checked.map_err(|why| Rejection::new(StatusCode::BAD_REQUEST, format!("Password not changed: {why}.")))
    }

    /// Returns the credential of the new session, and a private file that contains it.
    pub(super) async fn submit(&self, meta: &MetaClient) -> Result<(Credential, NamedTempFile), Rejection> {
        let cluster = meta.identity().cluster();
        let name = self.name().to_string();
        let password = self.params.get("password").to_string();
        let new_password = (self.form == Form::ChangePassword).then(|| self.params.get("new").to_string());
        let key = generate_key();
        let public_key = key.public().0.to_vec();
        let address = self.from.to_string();
        let request = tokio::task::spawn_blocking(move || SignInRequest {
            secret: SignInSecret::derive(cluster, &name, &password).to_vec(),
            new_verifier: new_password.map(|new| SignInSecret::derive(cluster, &name, &new).verifier().to_vec()),
            name,
            public_key,
            address,
        });
        let request = request.await.map_err(|error| Rejection::unavailable(&error))?;
        let meta = meta.clone().with_deadline(SIGN_IN_DEADLINE);
        let response = meta.sign_in(request).await.map_err(Rejection::of_meta)?;
        let issued = response.session.ok_or_else(Rejection::wrong_password)?;
        let credential = Credential {
            cluster,
            cluster_name: None,
            meta: issued.members,
            roots: Roots::from_bytes(&issued.roots),
            name: self.name().to_string(),
            key,
            certificate: Certificate(issued.certificate),
            cluster_key: None,
            old_cluster_key: None,
            former_roots: Vec::new(),
        };
        credential.owner().map_err(|why| Rejection::unavailable(&why))?;
        let mut file = NamedTempFile::with_prefix("cairn-session-").map_err(|error| Rejection::unavailable(&error))?;
        let written = file.write_all(credential.text().as_bytes());
        written.map_err(|error| Rejection::unavailable(&error))?;
        Ok((credential, file))
    }
}

/// Limits the failed sign-ins of each client address, and so the CPU time that it can use for hashing. The metadata
/// leader limits those of each name.
pub(super) struct AddressThrottle {
    started: Instant,
    failures: Mutex<Throttle>,
}

/// An IPv6 host usually has a whole /64 network, so that counts as one address.
fn subject(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => address.to_string(),
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).to_string(),
    }
}

impl AddressThrottle {
    pub(super) fn new() -> AddressThrottle {
        AddressThrottle {
            started: Instant::now(),
            failures: Mutex::new(Throttle::new(FAILED_SIGN_INS_PER_ADDRESS)),
        }
    }

    pub(super) fn charge(&self, address: IpAddr) -> Result<(), Rejection> {
        let charged = lock(&self.failures).charge(&subject(address), self.started.elapsed());
        charged.map_err(|delay| {
            let seconds = delay.as_secs() + 1;
            let message = format!("Too many failed sign-ins from your address: try again in {seconds} s.");
            Rejection::new(StatusCode::TOO_MANY_REQUESTS, message)
        })
    }

    pub(super) fn refund(&self, address: IpAddr) {
        lock(&self.failures).refund(&subject(address));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_addresses_of_an_ipv6_network_share_one_limit() {
        let throttle = AddressThrottle::new();
        let charge = |address: String| throttle.charge(address.parse().unwrap()).is_ok();
        assert!((0..FAILED_SIGN_INS_PER_ADDRESS).all(|host| charge(format!("2001:db8::{host}"))));
        assert!(!charge("2001:db8::ffff".to_string()));
        assert!(charge("2001:db8:0:1::1".to_string()));
    }
}
