//! The methods of the gRPC service `Access` for people who sign in to a shared console.

use std::net::IpAddr;

use cairn_api::Code;
use cairn_api::admin::*;
use cairn_api::client::code_of;
use cairn_meta::convert::{self, invalid};
use cairn_meta::leader::ClusterView;
use cairn_meta::limits::{PRINCIPAL_NAME_BYTES_MAX, SIGN_IN_CODE_LIFETIME_MS};
use cairn_meta::state::access::Access;
use cairn_meta::state::command;
use cairn_proto::keys::sha256;
use cairn_proto::time::Time;
use tonic::Status;

use crate::api::access::{change, public_key};
use crate::api::call::{Call, refusal_status};
use crate::process::lock;

fn hash_field(bytes: &[u8], field: &str) -> Result<[u8; 32], Status> {
    bytes
        .try_into()
        .map_err(|_| refusal_status(invalid(format!("`{field}` must be 32 bytes long"))))
}

pub(super) async fn set_password(call: Call, request: SetPasswordRequest) -> Result<Principal, Status> {
    let verifier = request.verifier.map(|bytes| hash_field(&bytes, "verifier"));
    let set = command::SetPassword {
        name: request.name.clone(),
        verifier: verifier.transpose()?,
    };
    Ok(change(call, |_, _| Ok(set.into())).await?.to_api(&request.name))
}

pub(super) async fn create_sign_in_code(
    call: Call,
    request: CreateSignInCodeRequest,
) -> Result<CreateSignInCodeResponse, Status> {
    let create = command::CreateSignInCode {
        verifier: hash_field(&request.verifier, "verifier")?,
        key: call.caller.key,
    };
    let response = CreateSignInCodeResponse {
        lifetime_ms: SIGN_IN_CODE_LIFETIME_MS,
    };
    call.propose(|_, _| Ok(create.into()), move |_, _| response).await
}

fn to_attempt(request: &SignInRequest) -> Result<command::OpenSession, Status> {
    if request.name.len() > PRINCIPAL_NAME_BYTES_MAX || request.name.contains(' ') {
        return Err(refusal_status(invalid("`name` is not the name of a credential")));
    }
    let address = request.address.parse::<IpAddr>();
    let address = address.map_err(|_| refusal_status(invalid("`address` must be an IP address")))?;
    let new_verifier = request
        .new_verifier
        .as_ref()
        .map(|bytes| hash_field(bytes, "new_verifier"));
    Ok(command::OpenSession {
        name: request.name.clone(),
        key: public_key(&request.public_key)?.fingerprint(),
        verifier: sha256(&hash_field(&request.secret, "secret")?),
        new_verifier: new_verifier.transpose()?,
        address: address.to_string(),
    })
}

pub(super) async fn sign_in(call: Call, request: SignInRequest) -> Result<SignInResponse, Status> {
    let attempt = to_attempt(&request)?;
    let key = public_key(&request.public_key)?;
    let throttle = call.calls.sign_ins.clone();
    let review = move |cluster: &ClusterView<'_>, _: &Access| {
        let time_ms = cluster.clocks().expiry_ms();
        let now = cluster.now.saturating_since(Time::ZERO);
        cluster
            .state
            .review_sign_in(attempt, time_ms, &mut lock(&throttle), now)
    };
    let name = request.name.clone();
    let opened = call.propose(review, move |_, cluster| {
        let claims = cluster.state.session_claims(key.fingerprint());
        (claims.filter(|it| it.name == name), convert::addresses(cluster))
    });
    let name = match opened.await {
        Ok((Some(claims), members)) => {
            let (authority, roots, _) = call.calls.succession().signer.roots();
            let session = IssuedCredential {
                certificate: authority.certify(key, &claims, &[]).0,
                roots: roots.to_bytes(),
                members,
                ..Default::default()
            };
            return Ok(SignInResponse { session: Some(session) });
        }
        Ok((None, _)) => request.name.as_str(),
        // An unknown name is not logged, because it may be a password that was typed into the wrong field.
        Err(status) if code_of(&status) == Some(Code::PrincipalNotFound) => "(unknown)",
        Err(status) => return Err(status),
    };
    metrics::counter!("cairn_meta_auth_failures_total", "reason" => "wrong-password").increment(1);
    tracing::warn!(
        name,
        from = request.address,
        console = call.caller.name,
        "sign-in failed"
    );
    Ok(SignInResponse { session: None })
}

pub(super) async fn sign_out(call: Call, request: SignOutRequest) -> Result<SignOutResponse, Status> {
    let close = command::CloseSession {
        key: public_key(&request.public_key)?.fingerprint(),
    };
    call.propose(|_, _| Ok(close.into()), |_, _| SignOutResponse {}).await
}
