//! The sessions that a shared console has opened. The metadata servers decide whether a session is still valid: this
//! table only maps cookies to the keys of sessions.

use std::collections::VecDeque;
use std::sync::Arc;

use cairn_http::TokenHash;
use cairn_proto::keys::{PublicKey, Roots};
use cairn_trust::Credential;
use tempfile::NamedTempFile;
use tokio::time::Instant;

use super::team::Configure;
use crate::Console;
use crate::limits::{IDLE_CACHE_LIFETIME, SESSION_LIFETIME, SESSIONS_MAX, SESSIONS_PER_PERSON_MAX};

/// One person's session in one browser.
pub(super) struct Session {
    cookie: TokenHash,
    credential: Credential,
    /// A private copy of `credential` for the commands that actions run. It is deleted with the last `Console`.
    file: Arc<NamedTempFile>,
    opened: Instant,
    last_used: Instant,
    /// The connections and cached responses, which an idle session does not keep.
    console: Option<Arc<Console>>,
}

impl Session {
    pub(super) fn new(cookie: TokenHash, credential: Credential, file: NamedTempFile) -> Session {
        Session {
            cookie,
            credential,
            file: Arc::new(file),
            opened: Instant::now(),
            last_used: Instant::now(),
            console: None,
        }
    }
}

/// The open sessions, newest first.
#[derive(Default)]
pub(super) struct Sessions(VecDeque<Session>);

impl Sessions {
    /// Adds `session`. One person's sign-ins displace that person's older sessions before those of anybody else.
    pub(super) fn add(&mut self, session: Session) {
        let mut own = 1;
        self.0.retain(|other| {
            let is_own = other.credential.name == session.credential.name;
            own += usize::from(is_own);
            !is_own || own <= SESSIONS_PER_PERSON_MAX
        });
        self.0.push_front(session);
        self.0.truncate(SESSIONS_MAX);
    }

    /// Drops the sessions that have expired or that lack the newest of `roots`, and the caches of idle ones.
    /// The certificate of a session is not renewed, so it does not survive a rotation of the root.
    pub(super) fn prune(&mut self, roots: &Roots) {
        self.0
            .retain(|it| it.opened.elapsed() < SESSION_LIFETIME && it.credential.roots.0.contains(&roots.newest()));
        for session in &mut self.0 {
            session
                .console
                .take_if(|_| session.last_used.elapsed() >= IDLE_CACHE_LIFETIME);
        }
    }

    /// Returns the `Console` of the session that has one of `cookies`. `members` are the current addresses of the
    /// metadata servers.
    pub(super) fn console(
        &mut self,
        cookies: &[TokenHash],
        members: Vec<String>,
        configure: Configure,
    ) -> Option<Arc<Console>> {
        let session = self.0.iter_mut().find(|it| cookies.contains(&it.cookie))?;
        session.last_used = Instant::now();
        session.credential.meta = members;
        let console = session.console.get_or_insert_with(|| {
            let config = configure(&session.credential, session.file.path());
            Arc::new(Console::new(config, Some(session.file.clone())))
        });
        Some(console.clone())
    }

    /// Removes the session that has one of `cookies`, and returns its key.
    pub(super) fn remove(&mut self, cookies: &[TokenHash]) -> Option<PublicKey> {
        let index = self.0.iter().position(|it| cookies.contains(&it.cookie))?;
        self.0.remove(index).map(|it| it.credential.key.public())
    }
}
