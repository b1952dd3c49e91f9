//! The shared console, over TLS. Each person signs in by name, and then acts with a key and a certificate of that
//! session. The console's own credential can only open and close sessions.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse as _, Redirect, Response};
use cairn_api::MetaClient;
use cairn_api::admin::SignOutRequest;
use cairn_http::{Policy, TokenHash};
use cairn_trust::Credential;
use cairn_trust::rustls::ServerConfig;
use tokio::net::TcpListener;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::forms::{self, Form};
use super::sessions::{Session, Sessions};
use super::sign_in::{AddressThrottle, Attempt, Rejection};
use super::{cookies, forbidden, host_of, new_cookie, page_name, public_guide, refusal_or_asset};
use crate::limits::{RESPONSE_TIMEOUT, SIGN_IN_QUEUE_TIMEOUT, SIGN_INS_MAX};
use crate::params::Params;
use crate::{Config, SessionEnded, Tls, handle_request, layout, lock};

const COOKIE: &str = "__Host-cairn";

/// Builds the configuration of one session from its credential, and the path of a file with that credential.
pub type Configure = fn(&Credential, &Path) -> Config;

/// Serves a shared console on `listener` forever. `meta` must have a credential with the role `console`.
pub async fn serve_team(listener: TcpListener, tls: Tls, meta: MetaClient, configure: Configure) {
    let team = Arc::new(Team {
        tls,
        meta,
        configure,
        sessions: Mutex::default(),
        addresses: AddressThrottle::new(),
        sign_in_permits: Arc::new(Semaphore::new(SIGN_INS_MAX)),
    });
    let routes = Router::new().fallback(route).with_state(team.clone());
    cairn_http::serve_routes(listener, TeamPolicy(team), routes).await;
}

struct Team {
    tls: Tls,
    meta: MetaClient,
    configure: Configure,
    sessions: Mutex<Sessions>,
    addresses: AddressThrottle,
    sign_in_permits: Arc<Semaphore>,
}

/// A sign-in that has passed the throttle. It continues as an admitted request, because an election of the metadata
/// leader can take longer than an unauthenticated peer may stay connected.
struct AdmittedAttempt {
    attempt: Attempt,
    _permit: OwnedSemaphorePermit,
}

fn reject(attempt: &Attempt, rejection: &Rejection) -> Response {
    forms::render(attempt.form, rejection.code, attempt.name(), Some(&rejection.message))
}

async fn route(State(team): State<Arc<Team>>, mut request: Request) -> Response {
    let shown = cookies(request.headers(), COOKIE);
    if let Some(admitted) = request.extensions_mut().remove::<Arc<AdmittedAttempt>>() {
        return layout::protect(team.sign_in(&admitted.attempt, &shown).await);
    }
    let response = handle_request(request).await;
    if response.extensions().get::<SessionEnded>().is_none() {
        return response;
    }
    team.sign_out(&shown);
    layout::protect(forms::prompt())
}

impl Team {
    async fn admit_attempt(&self, attempt: &Attempt) -> Result<OwnedSemaphorePermit, Rejection> {
        attempt.validate()?;
        self.addresses.charge(attempt.from)?;
        let permit = timeout(SIGN_IN_QUEUE_TIMEOUT, self.sign_in_permits.clone().acquire_owned()).await;
        permit.ok().and_then(Result::ok).ok_or_else(|| {
            self.addresses.refund(attempt.from);
            let message = "Too many sign-ins are in progress: try again.";
            Rejection::new(StatusCode::SERVICE_UNAVAILABLE, message)
        })
    }

    /// Opens a session in place of the browser's previous one, which has one of the cookies `shown`.
    async fn sign_in(&self, attempt: &Attempt, shown: &[TokenHash]) -> Response {
        let from = attempt.from;
        match attempt.submit(&self.meta).await {
            Ok((credential, file)) => {
                self.addresses.refund(from);
                self.sign_out(shown);
                tracing::info!(name = credential.name, %from, "sign-in succeeded");
                let (cookie, response) = new_cookie(COOKIE, "/", true);
                lock(&self.sessions).add(Session::new(cookie, credential, file));
                response
            }
            Err(rejection) => {
                match rejection.code {
                    StatusCode::SERVICE_UNAVAILABLE => self.addresses.refund(from),
                    // The metadata leader logs the name, if it exists. It may be a password in the wrong field.
                    _ => tracing::warn!(%from, "sign-in failed: {}", rejection.message),
                }
                reject(attempt, &rejection)
            }
        }
    }

    /// Ends the session that has one of the cookies `shown`. Its key is gone even if the cluster is unreachable.
    fn sign_out(&self, shown: &[TokenHash]) {
        let Some(key) = lock(&self.sessions).remove(shown) else {
            return;
        };
        let meta = self.meta.clone();
        tokio::spawn(async move {
            let public_key = key.0.to_vec();
            if let Err(error) = meta.sign_out(SignOutRequest { public_key }).await {
                tracing::warn!("can't record a sign-out: {error}");
            }
        });
    }

    /// Handles a request that is not a sign-in. Returns the response, or `None` if the request is admitted.
    fn respond_or_admit(&self, request: &mut Request) -> Option<Response> {
        let shown = cookies(request.headers(), COOKIE);
        let name = page_name(request);
        if request.method() == Method::POST && name == "sign-out" {
            self.sign_out(&shown);
            return Some(Redirect::to("/").into_response());
        }
        let mut sessions = lock(&self.sessions);
        sessions.prune(&self.meta.identity().roots());
        let console = sessions.console(&shown, self.meta.endpoints(), self.configure);
        drop(sessions);
        match console {
            _ if name == "password" => {
                let person = console.map(|it| it.config.meta.identity().key().claims.name.clone());
                let person = person.unwrap_or_default();
                Some(forms::render(Form::ChangePassword, StatusCode::OK, &person, None))
            }
            Some(_) if name == "sign-in" => Some(Redirect::to("/").into_response()),
            Some(console) => {
                request.extensions_mut().insert(console);
                None
            }
            None => Some(public_guide(request).unwrap_or_else(forms::prompt)),
        }
    }
}

struct TeamPolicy(Arc<Team>);

impl Policy for TeamPolicy {
    const RESPONSE_TIMEOUT: Duration = RESPONSE_TIMEOUT;

    fn tls(&self) -> Option<Arc<ServerConfig>> {
        Some(self.0.tls.config.clone())
    }

    async fn admit(&self, mut request: Request, from: SocketAddr) -> Result<Request, Response> {
        let team = &self.0;
        if !team.tls.is_valid_for(host_of(&request)) {
            return Err(forbidden(
                "invalid host name: use a name from the console's TLS certificate\n",
            ));
        }
        if let Some(response) = refusal_or_asset(&request, "https") {
            return Err(response);
        }
        let form = match (request.method() == Method::POST, page_name(&request).as_str()) {
            (true, "sign-in") => Form::SignIn,
            (true, "password") => Form::ChangePassword,
            _ => {
                return match team.respond_or_admit(&mut request) {
                    Some(response) => Err(layout::protect(response)),
                    None => Ok(request),
                };
            }
        };
        let attempt = Attempt {
            form,
            params: Params::of_form(std::mem::take(request.body_mut())).await,
            from: from.ip().to_canonical(),
        };
        match team.admit_attempt(&attempt).await {
            Ok(_permit) => {
                let admitted = AdmittedAttempt { attempt, _permit };
                request.extensions_mut().insert(Arc::new(admitted));
                Ok(request)
            }
            Err(rejection) => Err(layout::protect(reject(&attempt, &rejection))),
        }
    }

    fn refuse_plain(&self, _: SocketAddr) -> Response {
        (StatusCode::BAD_REQUEST, "this console requires TLS: use https://\n").into_response()
    }
}
