//! Runs key commands: external programs that wrap and unwrap secrets for Cairn, backed by a KMS or a TPM.
//!
//! A command reads one line of JSON, prints one JSON object, and exits. It inherits this process's standard error.
//! Error messages never quote its output, which may contain a key.

use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use cairn_crypt::{Kek, TICKET_BYTES_MAX};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, Command};
use zeroize::Zeroizing;

use super::limits::{COMMAND_DEADLINE, OUTPUT_BYTES_MAX};

/// Runs the external command `line` to encrypt `secret` under the command's key `name`. Returns the command's opaque
/// output, from which [`unwrap`] recovers the secret.
pub(super) async fn wrap(line: &[String], name: &str, secret: &Kek) -> Result<String, String> {
    let key = Zeroizing::new(BASE64.encode(&secret.0));
    let name = json!(name).to_string();
    let request = Zeroizing::new([r#"{"op":"wrap","kek":"#, &name, r#","key":""#, &key, "\"}\n"].concat());
    let response = run(line, &request, COMMAND_DEADLINE).await?;
    match field(&response, "wrapped") {
        Some(ticket) if (1..=TICKET_BYTES_MAX).contains(&ticket.len()) => Ok(ticket.to_string()),
        _ => Err(format!(
            "the key command must print JSON with the field `wrapped`, a string of 1 to {TICKET_BYTES_MAX} bytes"
        )),
    }
}

/// Runs the external command `line` to recover a secret from `ticket`, the opaque text that the command returned when
/// it wrapped the secret.
pub(super) async fn unwrap(line: &[String], name: &str, ticket: &str) -> Result<Kek, String> {
    let request = format!("{}\n", json!({ "op": "unwrap", "kek": name, "wrapped": ticket }));
    let response = run(line, &request, COMMAND_DEADLINE).await?;
    let mut secret = Kek(Zeroizing::default());
    match field(&response, "key").map(|key| BASE64.decode_slice(&key, &mut *secret.0)) {
        Some(Ok(bytes)) if bytes == secret.0.len() => Ok(secret),
        _ => Err("the key command must print JSON with the field `key`, 32 bytes in base64".to_string()),
    }
}

fn field(response: &[u8], name: &str) -> Option<Zeroizing<String>> {
    match serde_json::from_slice::<Value>(response).ok()?.get_mut(name)?.take() {
        Value::String(text) => Some(Zeroizing::new(text)),
        _ => None,
    }
}

/// Runs the command `line` with `request` on its standard input, and returns its standard output.
async fn run(line: &[String], request: &str, deadline: Duration) -> Result<Zeroizing<Vec<u8>>, String> {
    let (program, arguments) = line
        .split_first()
        .ok_or("the key's `command` setting is empty: specify a program")?;
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped());
    let child = command.process_group(0).spawn();
    let mut running = KeyCommand(child.map_err(|error| format!("can't run {program}: {error}"))?);
    // Preallocate, because growing the buffer would leave copies of the secret in freed memory.
    let mut response = Zeroizing::new(Vec::with_capacity(2 * OUTPUT_BYTES_MAX));
    match tokio::time::timeout(deadline, running.communicate(request, &mut response)).await {
        Ok(Ok(status)) if status.success() => Ok(response),
        Ok(Ok(status)) => Err(format!(
            "key command {program} failed with {status}; see its standard error"
        )),
        Ok(Err(error)) => Err(format!("can't read the output of key command {program}: {error}")),
        Err(_) => Err(format!(
            "key command {program} timed out after {deadline:?}: check the key management service that it uses"
        )),
    }
}

/// A key command running in its own process group. Dropping it before it has exited kills the whole group.
struct KeyCommand(Child);

impl KeyCommand {
    async fn communicate(&mut self, request: &str, response: &mut Vec<u8>) -> io::Result<ExitStatus> {
        let mut input = self.0.stdin.take().expect("it is a pipe");
        // If the command has exited without reading, its exit status is more informative than this error.
        let _ = input.write_all(request.as_bytes()).await;
        drop(input);
        let output = self.0.stdout.take().expect("it is a pipe");
        if output.take(OUTPUT_BYTES_MAX as u64 + 1).read_to_end(response).await? > OUTPUT_BYTES_MAX {
            return Err(io::Error::other(format!("the output exceeds {OUTPUT_BYTES_MAX} bytes")));
        }
        self.0.wait().await
    }
}

impl Drop for KeyCommand {
    fn drop(&mut self) {
        // `id` returns `None` once the child has been reaped, so this can't kill an unrelated process.
        if let Some(group) = self.0.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unresponsive_key_command_times_out() {
        let line = ["sleep", "600"].map(String::from);
        let message = run(&line, "", Duration::from_millis(50)).await.unwrap_err();
        assert!(
            message.starts_with("key command sleep timed out after 50ms"),
            "{message}"
        );
    }

    #[tokio::test]
    async fn timed_out_key_command_is_killed_with_its_children() {
        let mut command = Command::new("sh");
        command.args(["-c", "sleep 120 & echo; wait"]).stdout(Stdio::piped());
        let mut running = KeyCommand(command.process_group(0).spawn().unwrap());
        let mut output = running.0.stdout.take().unwrap();
        output.read_u8().await.unwrap();
        drop(running);
        let closed = tokio::time::timeout(Duration::from_secs(60), output.read_u8()).await;
        assert_eq!(closed.unwrap().unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
