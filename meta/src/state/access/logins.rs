//! Passwords, one-time codes and sessions of the people who use a shared console. `meta/DESIGN.md` has the rules SI1
//! to SI7.
//!
//! A session is a key pair that a console generates. While the session is in the state, its key has the permissions of
//! the person.

use std::time::Duration;

use cairn_api::Code;
use cairn_proto::keys::Fingerprint;
use cairn_trust::throttle::Throttle;
use cairn_trust::{Claims, Role, Roles};

use crate::limits::{
    KNOWN_ADDRESSES_MAX, SESSION_LIFETIME_MS, SESSIONS_MAX, SESSIONS_PER_PERSON_MAX, SIGN_IN_CODE_LIFETIME_MS,
};
use crate::state::access::Caller;
use crate::state::access::principals::{Principal, PrincipalProfile};
use crate::state::codec::parts::tables;
use crate::state::codec::record;
use crate::state::collections::map::Map;
use crate::state::command::Command;
use crate::state::events::{Event, EventDetails};
use crate::state::{Outcome, Refusal, State};

/// The roles that a person who signs in to a console may have.
const PERSON_ROLES: [Role; 4] = [Role::Operator, Role::Observer, Role::Provisioner, Role::Backup];

tables! {
    /// The means by which people sign in to consoles, and their sessions.
    pub(crate) struct Logins {
        /// The passwords of people, by name.
        passwords: Map<String, Password>,
        /// The last unused sign-in code of each person.
        sign_in_codes: Map<String, SignInCode>,
        /// The sessions in shared consoles, by their keys.
        sessions: Map<Fingerprint, Session>,
    }
}

impl Logins {
    /// Decides for each table what a metadata recovery keeps of it (rule M11).
    pub(in crate::state) fn reset_for_recovery(&mut self) {
        let Logins {
            // Lost on purpose: the backup may have a secret that has leaked since (rule SI7).
            passwords,
            sign_in_codes,
            sessions,
        } = self;
        passwords.clear();
        sign_in_codes.clear();
        sessions.clear();
    }
}

#[cfg(test)]
impl Logins {
    pub(super) fn password(&self, name: &str) -> Option<&Password> {
        self.passwords.get(name)
    }

    pub(super) fn session_count(&self) -> usize {
        self.sessions.len()
    }
}

record! {
    /// The password of a person.
    pub struct Password {
        /// SHA-256 of the stretched password.
        pub verifier: [u8; 32],
        /// The IP addresses of the last successful sign-ins, newest first (rule SI6).
        pub addresses: Vec<String>,
    }
}

record! {
    /// A one-time code, with which the owner of a credential file signs in.
    pub struct SignInCode {
        /// SHA-256 of the stretched code.
        pub verifier: [u8; 32],
        /// Fingerprint of the credential's key that requested the code.
        pub key: Fingerprint,
        /// Unix time in milliseconds at which the code expires.
        pub expires_ms: u64,
    }
}

record! {
    /// A person's session in a console.
    pub struct Session {
        /// Name of the person's principal.
        pub name: String,
        /// Name of the console's principal.
        pub console: String,
        /// After a sign-in with a code: the key that requested the code. The session ends with that key.
        pub credential_key: Option<Fingerprint>,
        /// Unix time in milliseconds at which the session expires.
        pub expires_ms: u64,
    }
}

record! {
    /// Command that sets or removes the password of a person, and ends all sessions of that person.
    pub struct SetPassword {
        /// Name of the person's principal.
        pub name: String,
        /// SHA-256 of the stretched password; `None` removes the password.
        pub verifier: Option<[u8; 32]>,
    }
}

record! {
    /// Command that gives the caller a one-time code, in place of any earlier one.
    pub struct CreateSignInCode {
        /// SHA-256 of the stretched code.
        pub verifier: [u8; 32],
        /// Fingerprint of the caller's key.
        pub key: Fingerprint,
    }
}

record! {
    /// Command of a console that opens a session. Repeating it with the same key changes nothing.
    pub struct OpenSession {
        /// Name of the person's principal.
        pub name: String,
        /// Fingerprint of the session's key.
        pub key: Fingerprint,
        /// SHA-256 of the stretched password or code that the person has entered.
        pub verifier: [u8; 32],
        /// SHA-256 of a stretched password that replaces the entered one.
        pub new_verifier: Option<[u8; 32]>,
        /// IP address of the browser, as reported by the console.
        pub address: String,
    }
}

record! {
    /// Command of a console that ends one of its sessions.
    pub struct CloseSession {
        /// Fingerprint of the session's key.
        pub key: Fingerprint,
    }
}

record! {
    /// Command of a console that logs a wrong password.
    pub struct NoteFailedSignIn {
        /// Name of the person's principal.
        pub name: String,
        /// IP address of the browser, as reported by the console.
        pub address: String,
    }
}

fn are_roles_of_person(roles: Roles) -> bool {
    roles.iter().all(|role| PERSON_ROLES.contains(&role))
}

fn wrong_password(code: Code) -> Refusal {
    Refusal::new(code, "the name or the password is wrong")
}

impl State {
    /// Returns whether the person `name` has a password.
    pub fn has_password(&self, name: &str) -> bool {
        self.logins.passwords.contains_key(name)
    }

    /// Returns whether the principal with `key` has a password.
    pub fn owner_has_password(&self, key: Fingerprint) -> bool {
        self.lookup()
            .principals_by_key
            .of(key)
            .any(|name| self.has_password(name))
    }

    /// Returns the key with which to register the person `name`, who gets no credential file. `random` makes it unique.
    /// A person who was created, but has not received a password, keeps the key, so that the request can be repeated.
    ///
    /// # Errors
    /// `invalid-argument` if `profile` has a role that can't sign in.
    pub fn placeholder_for(
        &self,
        name: &str,
        random: Fingerprint,
        profile: &PrincipalProfile,
        replace: bool,
    ) -> Result<Fingerprint, Refusal> {
        if !are_roles_of_person(profile.roles) {
            let message = "a password is only for the roles operator, observer, provisioner and backup";
            return Err(Refusal::new(Code::InvalidArgument, message));
        }
        let existing = self.principals.get(name).map(|it| it.key);
        let unfinished = existing.filter(|key| key.is_placeholder() && !replace && !self.has_password(name));
        Ok(unfinished.unwrap_or(random.to_placeholder()))
    }

    /// Returns the claims for the certificate of the session with `key`, or `None` if there is no such session.
    pub fn session_claims(&self, key: Fingerprint) -> Option<Claims> {
        let session = self.logins.sessions.get(&key)?;
        let principal = self.principals.get(&session.name)?;
        Some(Claims {
            expires_unix_s: Some(session.expires_ms.div_ceil(1000)),
            is_session: true,
            ..principal.claims(&session.name)
        })
    }

    /// Returns the key of `principal` for which `caller` acts at `time_ms`: that of its session, or else its own.
    pub(super) fn acting_key(&self, caller: &Caller, principal: &Principal, time_ms: u64) -> Fingerprint {
        match self.logins.sessions.get(&caller.key) {
            Some(session) if session.name == caller.name && time_ms < session.expires_ms => {
                session.credential_key.unwrap_or(principal.key)
            }
            _ => caller.key,
        }
    }

    /// Returns the command that the leader proposes for a sign-in: `attempt` itself if its secret is right, or else the
    /// record of a failure, which leaves the wrong secret out of the log. `time_ms` is the Unix time, and `now` the
    /// time for `throttle`.
    ///
    /// # Errors
    /// `too-many` if the attempt is throttled, and `principal-not-found` if the name is not that of a person. The
    /// caller must not pass the latter on.
    pub fn review_sign_in(
        &self,
        attempt: OpenSession,
        time_ms: u64,
        throttle: &mut Throttle,
        now: Duration,
    ) -> Result<Command, Refusal> {
        // A code can't be guessed, so it also works while somebody attacks the password.
        if self.is_open(&attempt) || self.matching_code(&attempt, time_ms).is_some() {
            return Ok(attempt.into());
        }
        let password = self.logins.passwords.get(&attempt.name);
        let subject = match password.is_some_and(|it| it.addresses.contains(&attempt.address)) {
            true => format!("{} {}", attempt.name, attempt.address),
            false => attempt.name.clone(),
        };
        throttle.charge(&subject, now).map_err(|delay| {
            let seconds = delay.as_secs() + 1;
            Refusal::new(
                Code::TooMany,
                format!("too many wrong passwords: try again in {seconds} s"),
            )
        })?;
        if self.is_password_right(&attempt, time_ms) {
            throttle.refund(&subject);
            return Ok(attempt.into());
        }
        match self.person(&attempt.name) {
            Ok(_) => Ok(Command::from(NoteFailedSignIn {
                name: attempt.name,
                address: attempt.address,
            })),
            Err(_) => Err(wrong_password(Code::PrincipalNotFound)),
        }
    }

    fn person(&self, name: &str) -> Result<&Principal, Refusal> {
        let principal = self.principal(name)?;
        if are_roles_of_person(principal.profile.roles) {
            return Ok(principal);
        }
        let message = format!(
            "credential `{name}` has role {}, but only operator, observer, provisioner and backup can sign in to a \
             console: run `cairn access create NAME --role operator --password`",
            principal.profile.roles
        );
        Err(Refusal::new(Code::InvalidArgument, message))
    }

    fn unexpired_principal(&self, name: &str, time_ms: u64) -> Option<&Principal> {
        let principal = self.principals.get(name)?;
        principal
            .expires_ms
            .is_none_or(|end_ms| time_ms < end_ms)
            .then_some(principal)
    }

    fn is_open(&self, attempt: &OpenSession) -> bool {
        self.logins
            .sessions
            .get(&attempt.key)
            .is_some_and(|it| it.name == attempt.name)
    }

    fn is_password_right(&self, attempt: &OpenSession, time_ms: u64) -> bool {
        let password = self.logins.passwords.get(&attempt.name);
        password.is_some_and(|it| it.verifier == attempt.verifier)
            && self.unexpired_principal(&attempt.name, time_ms).is_some()
    }

    /// Returns the code that `attempt` has entered. A code never sets a password (rule SI4).
    fn matching_code(&self, attempt: &OpenSession, time_ms: u64) -> Option<&SignInCode> {
        let principal = self.unexpired_principal(&attempt.name, time_ms)?;
        self.logins.sign_in_codes.get(&attempt.name).filter(|code| {
            code.verifier == attempt.verifier
                && time_ms < code.expires_ms
                && attempt.new_verifier.is_none()
                && principal.keys().any(|key| key == code.key)
        })
    }

    pub(in crate::state) fn set_password(&mut self, time_ms: u64, command: &SetPassword) -> Result<Outcome, Refusal> {
        // The revocations are not complete yet, so the name may still change its owner.
        self.check_not_recovering()?;
        let principal = self.person(&command.name)?.clone();
        self.replace_password(time_ms, &command.name, command.verifier);
        Ok(Outcome::Principal(principal))
    }

    fn replace_password(&mut self, time_ms: u64, name: &str, verifier: Option<[u8; 32]>) {
        self.forget_logins(name);
        if let Some(verifier) = verifier {
            let addresses = Vec::new();
            self.logins
                .passwords
                .insert(name.to_string(), Password { verifier, addresses });
        }
        let details = EventDetails::PasswordSet {
            credential: name.to_string(),
            is_removed: verifier.is_none(),
        };
        self.log_event(Event::new(time_ms, details));
    }

    pub(in crate::state) fn create_sign_in_code(
        &mut self,
        time_ms: u64,
        by: &str,
        command: &CreateSignInCode,
    ) -> Result<Outcome, Refusal> {
        if !self.person(by)?.keys().any(|key| key == command.key) {
            return Err(Refusal::new(
                Code::Denied,
                "only a credential file can request a sign-in code",
            ));
        }
        let code = SignInCode {
            verifier: command.verifier,
            key: command.key,
            expires_ms: time_ms.saturating_add(SIGN_IN_CODE_LIFETIME_MS),
        };
        self.logins.sign_in_codes.insert(by.to_string(), code);
        Ok(Outcome::Done)
    }

    /// Checks the secret again, because a command that was proposed earlier may have replaced the password or used the
    /// code.
    pub(in crate::state) fn open_session(
        &mut self,
        time_ms: u64,
        by: &str,
        command: &OpenSession,
    ) -> Result<Outcome, Refusal> {
        let OpenSession { name, address, .. } = command;
        if self.is_open(command) {
            return Ok(Outcome::Done);
        }
        let credential_key = self.matching_code(command, time_ms).map(|code| code.key);
        if credential_key.is_none() && !self.is_password_right(command, time_ms) {
            return Err(wrong_password(Code::PrincipalNotFound));
        }
        if self.logins.sessions.contains_key(&command.key) {
            return Err(Refusal::new(Code::InvalidArgument, "another session has this key"));
        }
        let end_ms = self.principal(name)?.expires_ms.unwrap_or(u64::MAX);
        if command.new_verifier.is_some() {
            self.replace_password(time_ms, name, command.new_verifier);
        }
        if credential_key.is_some() {
            self.logins.sign_in_codes.remove(name);
        }
        if let Some(password) = self.logins.passwords.get_mut(name) {
            password.addresses.retain(|known| known != address);
            password.addresses.insert(0, address.clone());
            password.addresses.truncate(KNOWN_ADDRESSES_MAX);
        }
        self.end_sessions(|session| session.expires_ms <= time_ms);
        self.make_room_for_session(SESSIONS_PER_PERSON_MAX, |session| session.name == *name);
        self.make_room_for_session(SESSIONS_MAX, |_| true);
        let session = Session {
            name: name.clone(),
            console: by.to_string(),
            credential_key,
            expires_ms: time_ms.saturating_add(SESSION_LIFETIME_MS).min(end_ms),
        };
        self.logins.sessions.insert(command.key, session);
        let details = EventDetails::SignedIn {
            credential: name.clone(),
            address: address.clone(),
            key: command.key,
            used_code: credential_key.is_some(),
        };
        self.log_event(Event::new(time_ms, details));
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn close_session(
        &mut self,
        time_ms: u64,
        by: &str,
        command: &CloseSession,
    ) -> Result<Outcome, Refusal> {
        if self
            .logins
            .sessions
            .get(&command.key)
            .is_some_and(|it| it.console == by)
            && let Some(session) = self.logins.sessions.remove(&command.key)
        {
            let details = EventDetails::SignedOut {
                credential: session.name,
                key: command.key,
            };
            self.log_event(Event::new(time_ms, details));
        }
        Ok(Outcome::Done)
    }

    pub(in crate::state) fn note_failed_sign_in(
        &mut self,
        time_ms: u64,
        command: &NoteFailedSignIn,
    ) -> Result<Outcome, Refusal> {
        let details = EventDetails::SignInFailed {
            credential: command.name.clone(),
            address: command.address.clone(),
        };
        self.log_event(Event::new(time_ms, details));
        Ok(Outcome::Done)
    }

    /// Removes the password, the code and the sessions of the principal `name`, also those that it has opened as a
    /// console (rule SI3).
    pub(super) fn forget_logins(&mut self, name: &str) {
        self.logins.passwords.remove(name);
        self.logins.sign_in_codes.remove(name);
        self.end_sessions(|session| session.name == name || session.console == name);
    }

    fn end_sessions(&mut self, has_ended: impl Fn(&Session) -> bool) {
        let ended = self.logins.sessions.iter().filter(|(_, session)| has_ended(session));
        for key in Vec::from_iter(ended.map(|(key, _)| *key)) {
            self.logins.sessions.remove(&key);
        }
    }

    /// If `limit` sessions match `is_counted`, ends the one that would expire first.
    fn make_room_for_session(&mut self, limit: usize, is_counted: impl Fn(&Session) -> bool) {
        let counted = self.logins.sessions.iter().filter(|(_, session)| is_counted(session));
        let counted = Vec::from_iter(counted.map(|(key, session)| (session.expires_ms, *key)));
        if let Some((_, key)) = counted.iter().min().filter(|_| counted.len() >= limit) {
            self.logins.sessions.remove(key);
        }
    }
}
