//! Passwords, codes and sessions.

use std::time::Duration;

use cairn_api::Code;
use cairn_proto::keys::Fingerprint;
use cairn_trust::throttle::Throttle;
use cairn_trust::{Role, Roles};

use crate::limits::{SESSION_LIFETIME_MS, SESSIONS_PER_PERSON_MAX, SIGN_IN_CODE_LIFETIME_MS};
use crate::state::State;
use crate::state::access::tests::{apply, caller, cluster, principal, revoke, rotate};
use crate::state::command::*;

const CONSOLE: Option<(&str, u8)> = Some(("console", 10));
const ANNA: Option<(&str, u8)> = Some(("anna", 11));
const PASSWORD: u8 = 1;
const CODE: u8 = 2;
const WRONG: u8 = 3;

fn team() -> State {
    let mut state = cluster();
    apply(&mut state, None, principal("console", 10, &[Role::Console])).unwrap();
    apply(&mut state, None, principal("anna", 11, &[Role::Observer])).unwrap();
    apply(&mut state, None, set_password("anna", Some(PASSWORD))).unwrap();
    state
}

fn set_password(name: &str, secret: Option<u8>) -> SetPassword {
    SetPassword {
        name: name.into(),
        verifier: secret.map(|secret| [secret; 32]),
    }
}

fn create_code(key: u8) -> CreateSignInCode {
    CreateSignInCode {
        verifier: [CODE; 32],
        key: Fingerprint([key; 32]),
    }
}

fn open(secret: u8, key: u8) -> OpenSession {
    OpenSession {
        name: "anna".into(),
        key: Fingerprint([key; 32]),
        verifier: [secret; 32],
        new_verifier: None,
        address: "10.0.0.1".into(),
    }
}

fn is_signed_in(state: &State, key: u8) -> bool {
    state.access(&caller("anna", key), 5).is_ok()
}

#[test]
fn session_has_roles_of_its_user_until_it_expires() {
    let state = &mut team();
    assert_eq!(apply(state, ANNA, open(PASSWORD, 20)), Err(Code::Denied));
    assert_eq!(apply(state, CONSOLE, open(WRONG, 20)), Err(Code::PrincipalNotFound));
    assert!(!is_signed_in(state, 20));
    apply(state, CONSOLE, open(PASSWORD, 20)).unwrap();
    let access = state.access(&caller("anna", 20), 5).unwrap();
    assert_eq!(access.roles, Roles::of(&[Role::Observer]));
    assert!(state.session_claims(Fingerprint([20; 32])).unwrap().is_session);
    assert!(state.access(&caller("a", 20), 5).is_err());
    assert!(state.access(&caller("anna", 20), 5 + SESSION_LIFETIME_MS).is_err());
}

#[test]
fn session_ends_on_logout_password_change_or_revocation_of_user_or_console() {
    let close = CloseSession {
        key: Fingerprint([20; 32]),
    };
    let change = OpenSession {
        new_verifier: Some([9; 32]),
        ..open(PASSWORD, 21)
    };
    let endings: [(_, Command, _); 6] = [
        (CONSOLE, close.into(), true),
        (CONSOLE, change.into(), false),
        (None, set_password("anna", Some(9)).into(), false),
        (None, set_password("anna", None).into(), false),
        (None, revoke("anna", false).into(), false),
        (None, revoke("console", false).into(), true),
    ];
    for (by, ending, keeps_password) in endings {
        let state = &mut team();
        apply(state, CONSOLE, open(PASSWORD, 20)).unwrap();
        apply(state, by, ending.clone()).unwrap();
        assert!(!is_signed_in(state, 20), "{ending:?}");
        let password = state.logins.password("anna").map(|it| it.verifier);
        assert_eq!(password == Some([PASSWORD; 32]), keeps_password, "{ending:?}");
    }
}

#[test]
fn only_operator_sets_password_and_only_for_human_user() {
    let state = &mut team();
    assert_eq!(apply(state, ANNA, set_password("anna", Some(9))), Err(Code::Denied));
    assert_eq!(apply(state, CONSOLE, set_password("anna", Some(9))), Err(Code::Denied));
    for host in ["n1", "a", "console"] {
        assert_eq!(
            apply(state, None, set_password(host, Some(9))),
            Err(Code::InvalidArgument)
        );
    }
}

#[test]
fn sign_in_code_works_once_and_its_session_ends_when_the_user_key_is_rotated() {
    let state = &mut team();
    apply(state, ANNA, create_code(11)).unwrap();
    let change = OpenSession {
        new_verifier: Some([9; 32]),
        ..open(CODE, 20)
    };
    assert_eq!(apply(state, CONSOLE, change), Err(Code::PrincipalNotFound));
    let late_ms = 5 + SIGN_IN_CODE_LIFETIME_MS;
    let late = state.review_sign_in(open(CODE, 20), late_ms, &mut Throttle::new(1), Duration::ZERO);
    assert!(matches!(late, Ok(Command::Login(LoginCommand::NoteFailedSignIn(_)))));
    apply(state, CONSOLE, open(CODE, 20)).unwrap();
    // A retry of the same request succeeds.
    apply(state, CONSOLE, open(CODE, 20)).unwrap();
    assert_eq!(apply(state, CONSOLE, open(CODE, 21)), Err(Code::PrincipalNotFound));
    assert_eq!(apply(state, Some(("anna", 20)), create_code(20)), Err(Code::Denied));
    assert_eq!(apply(state, Some(("anna", 20)), create_code(11)), Err(Code::Denied));

    apply(state, ANNA, create_code(11)).unwrap();
    apply(state, None, rotate("anna", 12)).unwrap();
    assert!(is_signed_in(state, 20));
    let finish = FinishRotation {
        name: "anna".into(),
        key: Fingerprint([12; 32]),
    };
    apply(state, None, finish).unwrap();
    assert!(!is_signed_in(state, 20));
    assert_eq!(apply(state, CONSOLE, open(CODE, 22)), Err(Code::PrincipalNotFound));
}

#[test]
fn password_guesses_are_throttled_without_user_lockout() {
    let state = &mut team();
    apply(state, CONSOLE, open(PASSWORD, 20)).unwrap();
    apply(state, ANNA, create_code(11)).unwrap();
    let mut throttle = Throttle::new(2);
    let mut review = |name: &str, secret, host: u8| {
        let attempt = OpenSession {
            name: name.into(),
            address: format!("10.0.0.{host}"),
            ..open(secret, 21)
        };
        let command = state.review_sign_in(attempt, 5, &mut throttle, Duration::ZERO);
        command
            .map(|it| matches!(it, Command::Login(LoginCommand::OpenSession(_))))
            .map_err(|it| it.code)
    };
    assert_eq!(review("anna", WRONG, 2), Ok(false));
    assert_eq!(review("anna", WRONG, 3), Ok(false));
    assert_eq!(review("anna", WRONG, 4), Err(Code::TooMany));
    assert_eq!(review("anna", PASSWORD, 5), Err(Code::TooMany));
    assert_eq!(review("anna", CODE, 5), Ok(true));
    for _ in 0..3 {
        assert_eq!(review("anna", PASSWORD, 1), Ok(true));
    }
    // The delay does not reveal whether a name exists.
    assert_eq!(review("nobody", WRONG, 2), Err(Code::PrincipalNotFound));
    assert_eq!(review("nobody", WRONG, 2), Err(Code::PrincipalNotFound));
    assert_eq!(review("nobody", WRONG, 2), Err(Code::TooMany));
}

#[test]
fn sessions_per_user_are_bounded() {
    let state = &mut team();
    for key in 20..50 {
        apply(state, CONSOLE, open(PASSWORD, key)).unwrap();
        assert!(is_signed_in(state, key));
    }
    assert_eq!(state.logins.session_count(), SESSIONS_PER_PERSON_MAX);
}

#[test]
fn root_rotation_does_not_wait_for_user_without_credential_file() {
    let state = &mut team();
    let create = CreatePrincipal {
        key: Fingerprint([12; 32]).to_placeholder(),
        ..principal("ben", 12, &[Role::Operator])
    };
    apply(state, None, create).unwrap();
    assert!(state.is_refreshed(state.principal("ben").unwrap()));
    assert!(!state.is_refreshed(state.principal("anna").unwrap()));
}

#[test]
fn password_is_invalidated_when_user_key_is_rotated() {
    let state = &mut team();
    apply(state, None, set_password("anna", Some(9))).unwrap();
    apply(state, CONSOLE, open(9, 20)).unwrap();
    apply(state, None, rotate("anna", 12)).unwrap();
    let finish = FinishRotation {
        name: "anna".into(),
        key: Fingerprint([12; 32]),
    };
    apply(state, None, finish).unwrap();
    assert!(!is_signed_in(state, 20));
    assert_eq!(apply(state, CONSOLE, open(9, 21)), Err(Code::PrincipalNotFound));
}
