//! `cairn access password`, `cairn access code` and `cairn access create --password`: the secrets with which people
//! sign in to a shared console. They are stretched here, so a password never reaches a metadata server.

use std::io::{BufRead as _, IsTerminal as _, Read as _};
use std::time::Duration;

use cairn_api::{Json, admin};
use cairn_ops::Failure;
use cairn_trust::limits::SECRET_FILE_BYTES_MAX;
use cairn_trust::password::{self, SignInSecret};
use clap::Args;
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use serde_json::json;

use super::access::AccessSession;
use crate::output;

#[derive(Args, Debug)]
#[command(after_help = "\
The command prompts for the password, or reads one line from standard input. It ends all sessions of that person.

Examples:
  cairn access password anna
  cairn access password anna --remove")]
pub(crate) struct SetPassword {
    /// Credential name
    name: String,
    /// Remove the password instead
    #[arg(long)]
    remove: bool,
}

fn unreadable(error: impl std::fmt::Display) -> Failure {
    Failure::failed(format!("can't read the password: {error}"))
}

fn read_line() -> Result<String, Failure> {
    let mut line = String::new();
    let mut input = std::io::stdin().lock().take(SECRET_FILE_BYTES_MAX as u64);
    input.read_line(&mut line).map_err(unreadable)?;
    Ok(line)
}

/// Reads a line from the terminal without showing it.
fn read_hidden(prompt: &str) -> Result<String, Failure> {
    let terminal = std::io::stdin();
    let visible = tcgetattr(&terminal).map_err(unreadable)?;
    let mut hidden = visible.clone();
    hidden.local_modes.remove(LocalModes::ECHO);
    tcsetattr(&terminal, OptionalActions::Flush, &hidden).map_err(unreadable)?;
    output::print_stderr(prompt);
    let line = read_line();
    tcsetattr(&terminal, OptionalActions::Now, &visible).map_err(unreadable)?;
    line
}

fn read_new_password(name: &str) -> Result<String, Failure> {
    let is_terminal = std::io::stdin().is_terminal();
    let entered = match is_terminal {
        true => read_hidden(&format!("New password for {name}:"))?,
        false => read_line()?,
    };
    password::check_new(name, &entered)
        .map_err(|why| Failure::usage(why).hint("Enter the password at the prompt, or pass it on standard input."))?;
    if is_terminal && read_hidden("Repeat it:")? != entered {
        return Err(Failure::usage("the two passwords differ").hint("Run the command again."));
    }
    Ok(entered)
}

impl AccessSession {
    fn verifier(&self, name: &str, password: &str) -> Vec<u8> {
        SignInSecret::derive(self.credential.cluster, name, password)
            .verifier()
            .to_vec()
    }

    async fn store_password(&self, name: &str, verifier: Option<Vec<u8>>) -> Result<admin::Principal, Failure> {
        let request = admin::SetPasswordRequest {
            name: name.to_string(),
            verifier,
        };
        let response = self.meta.set_password(request).await;
        response.map_err(self.map_error(format!("change the password of `{name}`")))
    }

    /// Creates a person who has a password and no credential file.
    pub(super) async fn create_person(&self, request: admin::CreatePrincipalRequest) -> Result<(), Failure> {
        let name = request.name.clone();
        let doing = format!("create credential `{name}`");
        let verifier = self.verifier(&name, &read_new_password(&name)?);
        self.meta
            .create_principal(request)
            .await
            .map_err(self.map_error(doing))?;
        let principal = self.store_password(&name, Some(verifier)).await?;
        output::show(self.json, &Json(&principal), || {
            format!("created `{name}`, who can now sign in to the shared console, and change the password there\n")
        })
    }

    pub(super) async fn set_password(&self, SetPassword { name, remove }: &SetPassword) -> Result<(), Failure> {
        let verifier = match remove {
            true => None,
            false => Some(self.verifier(name, &read_new_password(name)?)),
        };
        let principal = self.store_password(name, verifier).await?;
        let verb = if *remove { "removed" } else { "set" };
        output::show(self.json, &Json(&principal), || {
            format!("{verb} the password of `{name}`, and ended that person's sessions\n")
        })
    }

    pub(super) async fn create_code(&self) -> Result<(), Failure> {
        if self.credential.cluster_key.is_some() {
            let what = format!("{} contains the cluster key, so it can't sign in", self.path.display());
            return Err(Failure::usage(what)
                .hint("Run `cairn access create NAME --role operator --password`, or use `cairn console`."));
        }
        let name = &self.credential.name;
        let code = password::generate_code();
        let request = admin::CreateSignInCodeRequest {
            verifier: self.verifier(name, &code),
        };
        let response = self.meta.create_sign_in_code(request).await;
        let lifetime_ms = response
            .map_err(self.map_error("create a sign-in code".to_string()))?
            .lifetime_ms;
        let result = json!({ "name": name, "code": code, "lifetime_ms": lifetime_ms });
        output::show(self.json, &result, || {
            let lifetime = humantime::format_duration(Duration::from_millis(lifetime_ms));
            format!("Sign in as {name} with this code. It works once, within {lifetime}:\n{code}\n")
        })
    }
}
