//! Sends webhooks and heartbeats.

use cairn_api::Code;
use cairn_meta::leader::deliveries::DeliveryError;
use cairn_meta::state::Refusal;
use cairn_meta::state::notifications::Destination;
use reqwest::header::CONTENT_TYPE;
use reqwest::{Certificate, Client, redirect};
use url::Url;

use super::{blocking, root_cause};

/// Checks `url`, and returns the part of it that is not secret: its scheme, host and port.
pub(crate) fn origin_of(url: &str) -> Result<String, Refusal> {
    let parsed = Url::parse(url)
        .ok()
        .filter(|it| matches!(it.scheme(), "http" | "https"));
    let invalid = || {
        Refusal::new(
            Code::InvalidArgument,
            "the URL is not valid: expected https://HOST/PATH",
        )
    };
    Ok(parsed.ok_or_else(invalid)?.origin().ascii_serialization())
}

/// Checks that `pem` is empty, or contains certificates and no private key.
pub(crate) fn check_certificates(pem: &str) -> Result<(), Refusal> {
    let has_certificates = Certificate::from_pem_bundle(pem.as_bytes()).is_ok_and(|all| !all.is_empty());
    if pem.is_empty() || (has_certificates && !pem.contains("PRIVATE KEY")) {
        return Ok(());
    }
    let message = "the CA file must contain certificates in PEM format, and no private key";
    Err(Refusal::new(Code::InvalidArgument, message))
}

/// Posts the JSON document `body`, or sends a GET if there is none. Succeeds if the status is 2xx. The body of the
/// response is never read.
pub(super) async fn send(destination: &Destination, body: Option<String>) -> Result<(), DeliveryError> {
    let url = Url::parse(destination.secret.expose()).map_err(|_| "the URL is not valid".to_string())?;
    let host = url.host_str().unwrap_or_default().to_string();
    let client = blocking({
        let url = url.clone();
        let ca_certificates = destination.ca_certificates.clone();
        move || client(&url, &ca_certificates).map_err(|error| format!("can't set up TLS: {}", root_cause(&error, "")))
    });
    let client = client.await?;
    let request = match body {
        Some(body) => client.post(url).header(CONTENT_TYPE, "application/json").body(body),
        None => client.get(url),
    };
    let response = request.send().await;
    match response
        .map_err(|error| root_cause(&error.without_url(), &host))?
        .status()
    {
        status if status.is_success() => Ok(()),
        status if status.is_redirection() => {
            Err(format!("HTTP status {status}, and redirects are not followed").into())
        }
        status => Err(DeliveryError {
            message: format!("HTTP status {status}"),
            // A timeout, a rate limit and the errors of a gateway do not depend on the content.
            is_rejection: !matches!(status.as_u16(), 408 | 429 | 502..=504),
        }),
    }
}

fn client(url: &Url, ca_certificates: &str) -> reqwest::Result<Client> {
    // `reqwest` uses the process-wide crypto provider. Installing it fails only if one is already installed.
    #[expect(deprecated, reason = "the other provider needs the C library aws-lc")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    // A redirect could lead the request into the cluster's own network, and turns a POST into a GET without content.
    let mut builder = Client::builder()
        .redirect(redirect::Policy::none())
        .user_agent(concat!("cairn/", env!("CARGO_PKG_VERSION")));
    if url.host_str().is_some_and(cairn_http::is_loopback_host) {
        builder = builder.no_proxy();
    }
    let own_roots = Certificate::from_pem_bundle(ca_certificates.as_bytes())?;
    match url.scheme() {
        "https" => builder.tls_certs_merge(own_roots).build(),
        // Plain HTTP must work on a host without the system's certificates.
        _ => builder.tls_certs_only(own_roots).build(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_origin_and_parse_errors_omit_credentials_path_and_query() {
        let origin = origin_of("https://anna:secret@example.org:8443/secret?secret#secret");
        assert_eq!(origin.unwrap(), "https://example.org:8443");
        for url in ["file:///secret", "example.org/secret", "https://"] {
            assert!(!origin_of(url).unwrap_err().message.contains("secret"));
        }
    }
}
