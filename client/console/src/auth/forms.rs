//! The pages for signing in, and for changing a password.

use axum::http::StatusCode;
use axum::response::Response;
use cairn_trust::limits::PASSWORD_CHARS_MIN;
use maud::{Html, html};

use crate::layout;

/// The two forms of a shared console. Both sign in.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    SignIn,
    ChangePassword,
}

/// The browser omits the `SameSite=Strict` cookie when it follows a link from another site, so offer a same-site link.
fn continue_link() -> Html {
    html! { p.dim { "Already signed in? " a href="" { "Continue" } } }
}

pub(super) fn local_prompt(was_wrong: bool) -> Response {
    let content = html! {
        @if was_wrong { p.banner.bad role="alert" { "This token is not valid." } }
        p { "To sign in, open the latest URL printed in the terminal where the console is running. Each URL works \
             only once." }
        @if !was_wrong { (continue_link()) }
    };
    layout::sign_in(StatusCode::UNAUTHORIZED, "Sign in", content)
}

/// Renders `form` with `name` filled in, and with the `error` of the last attempt.
pub(super) fn render(form: Form, code: StatusCode, name: &str, error: Option<&str>) -> Response {
    let (title, action, label) = match form {
        Form::SignIn => ("Sign in", "sign-in", "Password or code"),
        Form::ChangePassword => ("Change password", "password", "Current password"),
    };
    let content = html! {
        @if let Some(error) = error { p.banner.bad role="alert" { (error) } }
        form method="post" action=(action) {
            label.field {
                "Name"
                input name="name" value=(name) autocomplete="username" autocapitalize="none" spellcheck="false"
                    required autofocus[name.is_empty()];
            }
            label.field {
                (label)
                input type="password" name="password" autocomplete="current-password" required
                    autofocus[!name.is_empty()];
            }
            @if form == Form::ChangePassword {
                @for (key, label) in [("new", "New password"), ("repeated", "Repeat the new password")] {
                    label.field {
                        (label)
                        input type="password" name=(key) autocomplete="new-password" minlength=(PASSWORD_CHARS_MIN)
                            required;
                    }
                }
            }
            button.primary { (title) }
        }
        @if form == Form::SignIn {
            p.dim { "With a credential file, get a code from " code { "cairn access code" } "." }
            @if error.is_none() { (continue_link()) }
        } @else {
            p.dim { "This signs you out in all other browsers. " a href="./" { "Cancel" } }
        }
    };
    layout::sign_in(code, title, content)
}

/// Renders the sign-in page for a visitor without a session.
pub(super) fn prompt() -> Response {
    render(Form::SignIn, StatusCode::UNAUTHORIZED, "", None)
}
