//! Access control of the HTTP port: the bearer token and the `Host` header check.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use axum::http::header::WWW_AUTHENTICATE;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use cairn_trust::secret_file::{self, SecretError};
use ring::digest::{SHA256, digest};

use super::limits::{TOKEN_CHARS_MAX, TOKEN_CHARS_MIN};

const MAKE_TOKEN: &str = "create a token with `(umask 077; head -c 24 /dev/urandom | base64 > FILE)`";

/// Listening address and bearer token of an HTTP port. A non-loopback address always requires TLS and a token. Clones
/// share the token.
#[derive(Clone, Debug)]
pub struct HttpPort {
    pub(super) address: SocketAddr,
    token: Arc<Mutex<Token>>,
}

#[derive(Clone, Debug)]
enum Token {
    /// The token file, if there is one, has not been read successfully. The port admits no request.
    Unread(Option<PathBuf>),
    /// The token that clients must present, if any.
    Read(Option<TokenHash>),
}

/// SHA-256 hash of a bearer token. Hashes are compared instead of tokens, so the comparison time reveals nothing about
/// the token.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct TokenHash([u8; 32]);

impl TokenHash {
    /// Hashes `token`.
    pub fn of(token: &[u8]) -> TokenHash {
        TokenHash(
            digest(&SHA256, token)
                .as_ref()
                .try_into()
                .expect("SHA-256 has 32 bytes"),
        )
    }

    /// Reads a token from the file at `path` and hashes it.
    ///
    /// # Errors
    /// The file is accessible to other users, or contains no valid token.
    pub fn read(path: &Path) -> Result<TokenHash, SecretError> {
        let content = secret_file::read(path)?;
        let token = content.trim_ascii();
        if (TOKEN_CHARS_MIN..=TOKEN_CHARS_MAX).contains(&token.len()) && token.iter().all(u8::is_ascii_graphic) {
            return Ok(TokenHash::of(token));
        }
        Err(SecretError::Refused {
            what: format!(
                "{} does not contain a valid token: expected {TOKEN_CHARS_MIN} to {TOKEN_CHARS_MAX} ASCII characters \
                 without spaces",
                path.display()
            ),
            hint: MAKE_TOKEN.to_string(),
        })
    }
}

impl fmt::Debug for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenHash(..)")
    }
}

/// Reason for rejecting an HTTP request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Refusal {
    NoTls,
    WrongToken,
    ForeignHost,
}

impl Refusal {
    pub(super) fn message(self) -> &'static str {
        match self {
            Refusal::NoTls => "this port requires TLS: use https://; `cairn access ca` prints the CA certificate\n",
            Refusal::WrongToken => {
                "this port requires the token from `http_token_file`: send `Authorization: Bearer TOKEN`\n"
            }
            Refusal::ForeignHost => "Host header not allowed on this port: use localhost or a loopback address\n",
        }
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        match self {
            Refusal::NoTls => (StatusCode::BAD_REQUEST, self.message()).into_response(),
            Refusal::WrongToken => {
                (StatusCode::UNAUTHORIZED, [(WWW_AUTHENTICATE, "Bearer")], self.message()).into_response()
            }
            Refusal::ForeignHost => (StatusCode::FORBIDDEN, self.message()).into_response(),
        }
    }
}

impl HttpPort {
    /// Creates the settings of a port at `address`. If `token_file` is given, clients must present its token, even on
    /// loopback.
    ///
    /// # Errors
    /// The address is not loopback and there is no token file, or the file is accessible to other users or contains no
    /// valid token.
    pub fn new(address: SocketAddr, token_file: Option<&Path>) -> Result<HttpPort, SecretError> {
        let port = HttpPort::unchecked(address, token_file);
        port.read_token()?;
        Ok(port)
    }

    /// Like [`new`](Self::new), but leaves the reading of the token to [`serve_metrics`](crate::serve_metrics), which
    /// retries it.
    pub fn unchecked(address: SocketAddr, token_file: Option<&Path>) -> HttpPort {
        HttpPort {
            address,
            token: Arc::new(Mutex::new(Token::Unread(token_file.map(Path::to_path_buf)))),
        }
    }

    /// Reads and checks the token, unless that has succeeded before.
    pub(super) fn read_token(&self) -> Result<(), SecretError> {
        let Token::Unread(file) = self.token().clone() else {
            return Ok(());
        };
        let address = self.address;
        let token = file.as_deref().map(TokenHash::read).transpose()?;
        if self.has_tls() && token.is_none() {
            return Err(SecretError::Refused {
                what: format!(
                    "serving metrics on {address} requires a token, because other hosts can reach that address"
                ),
                hint: format!(
                    "{MAKE_TOKEN}, and pass the file with --http-token-file, or set `http_token_file` under [process]"
                ),
            });
        }
        // A reload may have set a newer token meanwhile.
        if let current @ Token::Unread(_) = &mut *self.token() {
            *current = Token::Read(token);
        }
        Ok(())
    }

    /// Replaces the token of this port and of its clones with the token of `other`.
    ///
    /// # Panics
    /// The ports have different addresses. `other` could then be a loopback port without a token, while this port needs
    /// one.
    pub fn take_token(&self, other: &HttpPort) {
        assert_eq!(self.address, other.address);
        let token = other.token().clone();
        *self.token() = token;
    }

    fn token(&self) -> MutexGuard<'_, Token> {
        self.token.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn has_tls(&self) -> bool {
        !self.address.ip().to_canonical().is_loopback()
    }

    /// Checks the `Host` and `Authorization` headers of a request.
    pub(super) fn check_headers(&self, head: &HeaderMap) -> Result<(), Refusal> {
        // Prevents DNS rebinding: 1. The operator opens a web page. 2. The page's DNS name changes to 127.0.0.1. 3. The
        // browser lets the page read this port. Only the `Host` header reveals the attack.
        if !self.has_tls() && !header(head, "host").is_some_and(is_loopback_host) {
            return Err(Refusal::ForeignHost);
        }
        let shown = header(head, "authorization").and_then(|value| value.split_once(' '));
        let shown = shown.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
        let Token::Read(wanted) = *self.token() else {
            return Err(Refusal::WrongToken);
        };
        if wanted.is_some() && wanted != shown.map(|(_, token)| TokenHash::of(token.trim().as_bytes())) {
            return Err(Refusal::WrongToken);
        }
        Ok(())
    }
}

/// Returns the value of the header `name`, or `None` unless it occurs exactly once.
pub fn header<'a>(head: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let mut found = head.get_all(name).iter();
    found.next().filter(|_| found.next().is_none())?.to_str().ok()
}

/// Whether the value of a `Host` header is `localhost` or a loopback address.
pub fn is_loopback_host(host: &str) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.parse::<u16>().is_ok() => name,
        _ => host,
    };
    let address = name.trim_matches(['[', ']']).parse::<IpAddr>();
    name.eq_ignore_ascii_case("localhost") || address.is_ok_and(|address| address.to_canonical().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judge(address: &str, token: Option<&str>, headers: &str) -> Result<(), Refusal> {
        let port = HttpPort {
            address: address.parse().unwrap(),
            token: Arc::new(Mutex::new(Token::Read(
                token.map(|token| TokenHash::of(token.as_bytes())),
            ))),
        };
        let lines = headers.split("\r\n").map_while(|line| line.split_once(": "));
        port.check_headers(&HeaderMap::from_iter(
            lines.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())),
        ))
    }

    #[test]
    fn loopback_accepts_only_loopback_host_names() {
        for host in ["localhost", "LocalHost:9400", "127.3.0.1:9400", "[::1]", "[::1]:9400"] {
            assert_eq!(judge("127.0.0.1:1", None, &format!("host: {host}")), Ok(()), "{host}");
        }
        for headers in [
            "Host: localhost.example.com",
            "Host: 127.0.0.1.example.com:9400",
            "Host: 0.0.0.0",
            "X-Host: localhost",
            "Host: localhost\r\nHost: example.com",
            "\r\nHost: localhost",
        ] {
            assert_eq!(judge("[::1]:1", None, headers), Err(Refusal::ForeignHost), "{headers}");
        }
    }

    #[test]
    fn port_with_token_requires_exact_token() {
        for address in ["127.0.0.1:1", "10.0.0.1:1"] {
            let show = |value| {
                judge(
                    address,
                    Some("secret"),
                    &format!("Host: localhost\r\nAuthorization: {value}"),
                )
            };
            assert_eq!(show("Bearer secret"), Ok(()));
            for wrong in [
                "",
                "Bearer ",
                "Bearer secre",
                "Bearer secrets",
                "Basic secret",
                "secret",
            ] {
                assert_eq!(show(wrong), Err(Refusal::WrongToken), "{wrong}");
            }
        }
    }
}
