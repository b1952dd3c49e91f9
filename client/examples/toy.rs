//! A whole frontend, with a protocol of text lines on a Unix socket. It passes the suite that all frontends must pass.
//!
//! `cargo run --example toy -- cairn-data/export.cairn toy.sock demo`, then `nc -U toy.sock`. Each answer is `ok
//! NUMBER` or `error MESSAGE`, and answers come as their requests end.
//!
//! | request | number in the answer |
//! |---|---|
//! | `open VOLUME GUEST`, first | the size |
//! | `size` | the size now |
//! | `read OFFSET` | the byte there |
//! | `write OFFSET BYTE` | 0 |

use std::error::Error;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;

use cairn_client::core::api::VolumeDescription;
use cairn_client::driver::{DriverHandle, Settings};
use cairn_client::fencing::api::ClaimMode;
use cairn_client::frontend::{Context, Event, FileEvent, Flow, Frontend, Interest, Lookup, Tag};
use cairn_client::volume::api::{VolumeError, VolumeOp, VolumeReply};
use cairn_client::{Credential, MetaClient};

/// Bytes of requests, and of answers, above which a connection is not read.
const BUFFER_BYTES_MAX: usize = 4096;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [credential, socket, volumes @ ..] = &args[..] else {
        return Err("usage: toy CREDENTIAL SOCKET VOLUME...".into());
    };
    let volumes = volumes.to_vec();
    let is_read_only = false;
    let running = serve(
        &Credential::load(credential)?,
        socket.as_ref(),
        Policy { volumes, is_read_only },
    )
    .await?;
    tokio::signal::ctrl_c().await?;
    running.shut_down().await?;
    Ok(std::fs::remove_file(socket)?)
}

/// What guests may do.
#[derive(Clone)]
pub(crate) struct Policy {
    pub(crate) volumes: Vec<String>,
    pub(crate) is_read_only: bool,
}

pub(crate) async fn serve(
    credential: &Credential,
    socket: &Path,
    policy: Policy,
) -> Result<DriverHandle, Box<dyn Error>> {
    let listener = UnixListener::bind(socket)?;
    let port = Box::new(Port { listener, policy });
    let settings = Settings {
        threads: 2,
        ..Settings::default()
    };
    Ok(DriverHandle::start(MetaClient::of(credential), "toy", settings, vec![port]).await?)
}

struct Port {
    listener: UnixListener,
    policy: Policy,
}

impl Frontend for Port {
    fn start(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        self.listener.set_nonblocking(true)?;
        cx.watch(0, &self.listener, Interest::READABLE)
    }

    fn handle(&mut self, cx: &mut Context<'_>, _event: Event) -> Flow {
        if cx.is_draining() {
            return Flow::Close;
        }
        let Ok((stream, _)) = self.listener.accept() else {
            return Flow::Wait;
        };
        // If it can't start, its socket closes.
        let _ = cx.add(Connection {
            stream,
            policy: self.policy.clone(),
            guest: None,
            is_gone: false,
            in_flight: 0,
            input: Vec::new(),
            output: Vec::new(),
        });
        Flow::Again
    }
}

struct Connection {
    stream: UnixStream,
    policy: Policy,
    /// The ID of the guest, from its `open` on.
    guest: Option<String>,
    is_gone: bool,
    in_flight: usize,
    input: Vec<u8>,
    output: Vec<u8>,
}

impl Frontend for Connection {
    fn start(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        self.stream.set_nonblocking(true)?;
        cx.watch(0, &self.stream, Interest::READABLE | Interest::WRITABLE)
    }

    fn handle(&mut self, cx: &mut Context<'_>, event: Event) -> Flow {
        let has_turn = matches!(event, Event::Turn);
        match event {
            // Nothing may begin for a guest that has gone: it may be at work elsewhere.
            _ if self.is_gone => return Flow::Close,
            Event::Described(Ok(volume)) => cx.open(volume),
            Event::Opened(Ok(volume)) => {
                let guest = cx.name_guest(self.guest.as_deref(), None, "a toy");
                cx.begin_session(guest, ClaimMode::Local, None);
                self.respond(Ok(volume.size.0));
            }
            Event::Described(Err(error)) | Event::Opened(Err(error)) => {
                self.guest = None;
                self.respond(Err(error.to_string()));
            }
            _ => {}
        }
        self.drive(cx, has_turn).unwrap_or(Flow::Close)
    }

    fn complete(&mut self, _tag: Tag, result: Result<VolumeReply, VolumeError>) {
        self.in_flight -= 1;
        match result {
            Ok(VolumeReply::Read(pieces)) => self.respond(Ok(pieces[0][0].into())),
            Ok(_) => self.respond(Ok(0)),
            Err(error) => self.respond(Err(error.to_string())),
        }
    }

    fn may_open(&self, volume: &VolumeDescription) -> bool {
        self.policy.volumes.contains(&volume.name)
    }

    fn note(&mut self, _file: usize, event: &FileEvent) {
        self.is_gone |= event.is_read_closed();
    }
}

impl Connection {
    fn drive(&mut self, cx: &mut Context<'_>, has_turn: bool) -> io::Result<Flow> {
        let may_read = |it: &Connection| it.input.len().max(it.output.len()) < BUFFER_BYTES_MAX;
        let mut buffer = [0; 512];
        let mut has_more = !has_turn;
        if has_turn && may_read(self) {
            let count = unless_blocked(self.stream.read(&mut buffer))?;
            self.input.extend(&buffer[..count]);
            has_more = count > 0;
        }
        while (self.guest.is_none() || cx.is_open())
            && let Some(end) = self.input.iter().position(|byte| *byte == b'\n')
            && cx.has_room(self.in_flight == 0)
        {
            let line: Vec<u8> = self.input.drain(..=end).collect();
            if self.request(cx, &String::from_utf8_lossy(&line)).is_none() {
                self.respond(Err("this request is not possible here".to_string()));
            }
        }
        if !self.output.is_empty() {
            let count = unless_blocked(self.stream.write(&self.output))?;
            self.output.drain(..count);
        }
        cx.hold((self.input.len() + self.output.len()) as u64);
        Ok(
            match cx.is_draining() && self.in_flight == 0 && self.output.is_empty() {
                true => Flow::Close,
                false if has_more && may_read(self) => Flow::Again,
                false => Flow::Wait,
            },
        )
    }

    fn request(&mut self, cx: &mut Context<'_>, line: &str) -> Option<()> {
        let op = match (&line.split_whitespace().collect::<Vec<_>>()[..], cx.is_open()) {
            (["open", volume, guest], false) => {
                self.guest = Some(guest.to_string());
                cx.describe(volume, Lookup::NameOrOpen);
                return Some(());
            }
            (["size"], true) => return cx.size().map(|size| self.respond(Ok(size))),
            (["read", offset], true) => VolumeOp::Read {
                offset: offset.parse().ok()?,
                length: 1,
            },
            (["write", offset, byte], true) if !self.policy.is_read_only => VolumeOp::Write {
                offset: offset.parse().ok()?,
                data: vec![byte.parse().ok()?].into(),
            },
            _ => return None,
        };
        self.in_flight += 1;
        cx.submit(Tag(0), op, self.policy.is_read_only);
        Some(())
    }

    fn respond(&mut self, response: Result<u64, String>) {
        let line = response.map_or_else(
            |message| format!("error {message}\n"),
            |number| format!("ok {number}\n"),
        );
        self.output.extend(line.as_bytes());
    }
}

fn unless_blocked(result: io::Result<usize>) -> io::Result<usize> {
    match result {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(0),
        other => other,
    }
}
