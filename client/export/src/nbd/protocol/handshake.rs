//! The NBD handshake as a state machine without I/O. It runs from the server's greeting until the client selects an
//! export or the connection ends.

use std::collections::VecDeque;

use bytes::{Buf, BufMut};

use super::contexts::{Bitmap, Context, ContextRequest};
use super::limits::{
    BLOCK_BYTES_MIN, BLOCK_BYTES_PREFERRED, EXPORT_NAME_BYTES_MAX, LISTED_EXPORTS_MAX, OPTION_BYTES_MAX,
    OPTION_SKIP_BYTES_MAX, OPTIONS_MAX, PAYLOAD_BYTES_MAX,
};
use super::options::{InfoRequest, MetaContextRequest, ParseError, parse_entire_string};
use super::wire::{
    EXPORT_NAME_ZEROES, IHAVEOPT, NBDMAGIC, OPTION_HEADER_BYTES, OPTION_REPLY_MAGIC, export_flag, handshake_flag, info,
    option, option_reply,
};

/// Properties of an export that are sent to the client during the handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ExportInfo {
    /// Size of the export in bytes.
    pub size: u64,
    /// Whether the export rejects writes.
    pub read_only: bool,
}

/// Reason for rejecting a handshake option.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refusal {
    /// The requested export does not exist.
    #[error("volume not found: see `cairn volume list`")]
    Unknown,
    /// The server is shutting down.
    #[error("the server is shutting down")]
    Shutdown,
    /// The request cannot be answered right now. Contains a human-readable reason.
    #[error("{0}")]
    Unavailable(String),
    /// The client must start TLS first.
    #[error("this export requires TLS and a guest certificate: use nbds://, or `tls-creds` with QEMU")]
    TlsRequired,
    /// The client is not authorized. Contains a human-readable reason.
    #[error("{0}")]
    Denied(String),
}

/// The server's policy for `NBD_OPT_STARTTLS`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TlsMode {
    /// TLS is not offered, and the option is rejected.
    Off,
    /// The client may choose whether to start TLS.
    Optional,
    /// All other options are rejected until TLS has started.
    Required,
}

/// Reason for closing an NBD connection.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CloseReason {
    /// The client disconnected in an orderly way.
    #[error("the client disconnected")]
    Finished,
    /// A message began with the wrong magic number, so the peer is not speaking NBD.
    #[error("NBD protocol error: the {message_kind} has the invalid magic number {found:#x}")]
    BadMagic {
        /// Kind of message that was expected: "option" or "request".
        message_kind: &'static str,
        /// The value received instead of the magic number.
        found: u64,
    },
    /// The client set unknown handshake flags.
    #[error("the client set unknown handshake flags ({0:#x})")]
    BadClientFlags(u32),
    /// A handshake option is too long even to be read and discarded (over `OPTION_SKIP_BYTES_MAX`).
    #[error("{what} of {length} bytes is too long")]
    TooLong {
        /// Description of the oversized item, for the error message.
        what: &'static str,
        /// Length of the oversized item in bytes.
        length: u32,
    },
    /// The client sent more than `OPTIONS_MAX` options.
    #[error("the client sent more than {OPTIONS_MAX} options in the NBD handshake")]
    TooManyOptions,
    /// Unencrypted bytes followed `NBD_OPT_STARTTLS`.
    #[error("the client sent unencrypted data after its STARTTLS request")]
    PlainAfterStartTls,
    /// The export was denied, and the client used `NBD_OPT_EXPORT_NAME`, which has no error reply.
    #[error("the request to open the NBD export was rejected: {0}")]
    Refused(String),
}

/// Parameters agreed in the handshake, from which a [`Transmission`](super::Transmission) starts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Negotiated {
    /// Name of the selected export. Empty if the client asked for the default export.
    pub export: String,
    /// Size and read-only flag of the export, as sent to the client.
    pub info: ExportInfo,
    /// Whether the client negotiated structured replies.
    pub structured: bool,
    /// The selected metadata contexts.
    pub contexts: Vec<Context>,
}

/// An action that the owner of a `Handshake` must carry out.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum HandshakeAction {
    /// Write these bytes to the socket.
    Send(Vec<u8>),
    /// Look up the names of all exports and pass them to [`Handshake::supply_exports`].
    ListExports,
    /// Look up the named export and pass the result to [`Handshake::supply_description`]. An empty name means the
    /// default export, if there is one.
    Describe(String),
    /// Look up the dirty bitmaps of the named export and pass them to [`Handshake::supply_bitmaps`].
    ListBitmaps(String),
    /// Send the queued output unencrypted, then use TLS for all further bytes in both directions.
    StartTls,
    /// Send the queued output, then close the connection.
    Close(CloseReason),
    /// The handshake is complete, and the NBD transmission phase begins. [`Handshake::into_rest`] returns any bytes
    /// received after the handshake.
    Transmission(Negotiated),
}

#[derive(Debug)]
enum State {
    ClientFlags,
    Option,
    Skip { option: u32, remaining: u32 },
    AwaitExports,
    AwaitBitmaps(ContextRequest),
    AwaitDescription(PendingOption),
    Ended,
}

/// A handshake option that is waiting for the lookup of an export.
#[derive(Debug)]
struct PendingOption {
    option: u32,
    export: String,
    wants_name: bool,
}

/// The server-side handshake state machine of one NBD connection. Performs no I/O.
///
/// The owner passes received bytes to `receive` while `wants_input` is true, and then executes everything that
/// `poll_action` returns. Actions that request a lookup suspend the handshake until the owner calls `supply_exports`,
/// `supply_description` or `supply_bitmaps`. The last action is `Close` or `Transmission`.
#[derive(Debug)]
pub struct Handshake {
    /// Whether the client is limited to one connection, in which case `CAN_MULTI_CONN` is not advertised.
    is_single_connection: bool,
    state: State,
    inbox: Vec<u8>,
    actions: VecDeque<HandshakeAction>,
    options: u32,
    tls: TlsMode,
    tls_started: bool,
    /// If set, options are rejected with this error, because the client must start TLS first or was denied.
    denial: Option<Refusal>,
    no_zeroes: bool,
    structured: bool,
    /// The most recently selected metadata contexts, and the export name for which they were selected.
    selected: Option<(String, Vec<Context>)>,
}

impl Default for Handshake {
    fn default() -> Handshake {
        Handshake::new()
    }
}

impl Handshake {
    /// Creates a handshake that offers no TLS. Its first action sends the server's greeting.
    pub fn new() -> Handshake {
        Handshake::with_tls(TlsMode::Off)
    }

    /// Creates a handshake with the given TLS policy. Its first action sends the server's greeting.
    pub fn with_tls(tls: TlsMode) -> Handshake {
        let mut greeting = Vec::with_capacity(18);
        greeting.put_u64(NBDMAGIC);
        greeting.put_u64(IHAVEOPT);
        greeting.put_u16(handshake_flag::FIXED_NEWSTYLE | handshake_flag::NO_ZEROES);
        Handshake {
            is_single_connection: false,
            state: State::ClientFlags,
            inbox: Vec::new(),
            actions: VecDeque::from([HandshakeAction::Send(greeting)]),
            options: 0,
            tls,
            tls_started: false,
            denial: (tls == TlsMode::Required).then_some(Refusal::TlsRequired),
            no_zeroes: false,
            structured: false,
            selected: None,
        }
    }

    /// Rejects all further options with the error message `message`. QEMU prints that message, whereas for a closed
    /// socket it only says "Broken pipe".
    pub fn deny(&mut self, message: String) {
        self.denial = Some(Refusal::Denied(message));
    }

    /// Returns whether the socket should be read. False while a lookup is pending, and after the handshake has ended.
    pub fn wants_input(&self) -> bool {
        matches!(self.state, State::ClientFlags | State::Option | State::Skip { .. })
    }

    /// Processes bytes received from the client. Pass at most a few KiB per call, because bytes that follow a pending
    /// lookup are buffered.
    pub fn receive(&mut self, bytes: &[u8]) {
        self.inbox.extend_from_slice(bytes);
        self.advance();
    }

    /// Returns the next action for the caller to execute, or `None` if none is queued.
    pub fn poll_action(&mut self) -> Option<HandshakeAction> {
        self.actions.pop_front()
    }

    /// Supplies the export names requested by [`HandshakeAction::ListExports`].
    pub fn supply_exports(&mut self, result: Result<Vec<String>, Refusal>) {
        assert!(
            matches!(self.state, State::AwaitExports),
            "a catalogue was not asked for in {:?}",
            self.state
        );
        self.state = State::Option;
        match result {
            Ok(names) if names.len() <= LISTED_EXPORTS_MAX => {
                let mut out = Vec::new();
                for name in names {
                    let mut entry = Vec::with_capacity(4 + name.len());
                    entry.put_u32(name.len() as u32);
                    entry.put_slice(name.as_bytes());
                    put_reply(&mut out, option::LIST, option_reply::SERVER, &entry);
                }
                put_reply(&mut out, option::LIST, option_reply::ACK, &[]);
                self.send(out);
            }
            Ok(names) => {
                let message = format!("too many volumes to list over NBD ({})", names.len());
                self.reply(option::LIST, option_reply::ERR_TOO_BIG, message.as_bytes());
            }
            Err(refusal) => self.refuse(option::LIST, &refusal),
        }
        self.advance();
    }

    /// Supplies the result of the export lookup requested by [`HandshakeAction::Describe`].
    pub fn supply_description(&mut self, result: Result<ExportInfo, Refusal>) {
        let state = std::mem::replace(&mut self.state, State::Option);
        let State::AwaitDescription(pending) = state else {
            panic!("a description was not asked for in {state:?}");
        };
        match (pending.option, result) {
            (option::EXPORT_NAME, Err(refusal)) => {
                self.close(CloseReason::Refused(format!("`{}`: {refusal}", pending.export)))
            }
            (option::EXPORT_NAME, Ok(info)) => {
                let mut out = Vec::new();
                out.put_u64(info.size);
                out.put_u16(self.transmission_flags(info));
                if !self.no_zeroes {
                    out.put_bytes(0, EXPORT_NAME_ZEROES);
                }
                self.send(out);
                self.finish(pending.export, info);
            }
            (option, Err(refusal)) => self.refuse(option, &refusal),
            (option, Ok(info)) => {
                self.send_info(&pending, info);
                if option == option::GO {
                    self.finish(pending.export, info);
                }
            }
        }
        self.advance();
    }

    /// Returns whether the pending [`HandshakeAction::Describe`] ends the handshake, as opposed to only requesting
    /// information.
    pub fn is_choosing_export(&self) -> bool {
        matches!(&self.state, State::AwaitDescription(it) if matches!(it.option, option::GO | option::EXPORT_NAME))
    }

    /// Returns whether the pending [`HandshakeAction::ListBitmaps`] is for selecting metadata contexts, as opposed to
    /// listing them.
    pub fn is_selecting(&self) -> bool {
        matches!(&self.state, State::AwaitBitmaps(pending) if pending.selects)
    }

    /// Supplies the dirty bitmaps requested by [`HandshakeAction::ListBitmaps`].
    pub fn supply_bitmaps(&mut self, bitmaps: &[Bitmap]) {
        let state = std::mem::replace(&mut self.state, State::Option);
        let State::AwaitBitmaps(pending) = state else {
            panic!("bitmaps were not asked for in {state:?}");
        };
        self.send_contexts(pending, bitmaps);
        self.advance();
    }

    /// Returns the bytes received after the last handshake option, which belong to the transmission phase.
    pub fn into_rest(self) -> Vec<u8> {
        self.inbox
    }

    fn advance(&mut self) {
        loop {
            let progress = match self.state {
                State::ClientFlags => self.take_client_flags(),
                State::Option => self.take_option(),
                State::Skip { option, remaining } => self.skip(option, remaining),
                State::AwaitExports | State::AwaitBitmaps(_) | State::AwaitDescription(_) | State::Ended => false,
            };
            if !progress {
                return;
            }
        }
    }

    fn take_client_flags(&mut self) -> bool {
        let Ok(flags) = self.inbox.as_slice().try_get_u32() else {
            return false;
        };
        self.inbox.drain(..4);
        let known = u32::from(handshake_flag::FIXED_NEWSTYLE | handshake_flag::NO_ZEROES);
        if flags & !known != 0 {
            self.close(CloseReason::BadClientFlags(flags));
            return false;
        }
        self.no_zeroes = flags & u32::from(handshake_flag::NO_ZEROES) != 0;
        self.state = State::Option;
        true
    }

    fn take_option(&mut self) -> bool {
        let mut header = self.inbox.as_slice();
        let Ok(magic) = header.try_get_u64() else { return false };
        if magic != IHAVEOPT {
            self.close(CloseReason::BadMagic {
                message_kind: "option",
                found: magic,
            });
            return false;
        }
        let (Ok(option), Ok(length)) = (header.try_get_u32(), header.try_get_u32()) else {
            return false;
        };
        if length > OPTION_SKIP_BYTES_MAX {
            self.close(CloseReason::TooLong {
                what: "an NBD option",
                length,
            });
            return false;
        }
        if length > OPTION_BYTES_MAX {
            self.inbox.drain(..OPTION_HEADER_BYTES);
            self.state = State::Skip {
                option,
                remaining: length,
            };
            return true;
        }
        if header.len() < length as usize {
            return false;
        }
        self.options += 1;
        if self.options > OPTIONS_MAX {
            self.close(CloseReason::TooManyOptions);
            return false;
        }
        let rest = self.inbox.split_off(OPTION_HEADER_BYTES + length as usize);
        let taken = std::mem::replace(&mut self.inbox, rest);
        self.handle(option, &taken[OPTION_HEADER_BYTES..]);
        true
    }

    /// Discards the data of an option that is too long to parse, then rejects the option. Returns whether parsing can
    /// continue.
    fn skip(&mut self, option: u32, remaining: u32) -> bool {
        let count = self.inbox.len().min(remaining as usize);
        self.inbox.drain(..count);
        let remaining = remaining - count as u32;
        if remaining > 0 {
            self.state = State::Skip { option, remaining };
            return false;
        }
        self.state = State::Option;
        if option == option::EXPORT_NAME {
            self.close(CloseReason::Refused("the export name is too long".to_string()));
            return false;
        }
        self.reply(option, option_reply::ERR_TOO_BIG, b"the option is longer than 16 KiB");
        true
    }

    fn handle(&mut self, option: u32, data: &[u8]) {
        match (self.denial.clone(), option) {
            (None, _) | (_, option::ABORT) | (Some(Refusal::TlsRequired), option::STARTTLS) => {}
            (Some(refusal), option::EXPORT_NAME) => return self.close(CloseReason::Refused(refusal.to_string())),
            (Some(refusal), _) => return self.refuse(option, &refusal),
        }
        match option {
            option::EXPORT_NAME => match parse_entire_string(data) {
                Ok(name) if name.len() <= EXPORT_NAME_BYTES_MAX => self.describe(option, name, false),
                Ok(_) => self.close(CloseReason::Refused(Refusal::Unknown.to_string())),
                Err(ParseError(message)) => self.close(CloseReason::Refused(message.to_string())),
            },
            option::ABORT => {
                self.reply(option, option_reply::ACK, &[]);
                self.close(CloseReason::Finished);
            }
            option::INFO | option::GO => match InfoRequest::parse(data) {
                Ok(request) if request.name.len() <= EXPORT_NAME_BYTES_MAX => {
                    self.describe(option, request.name, request.requests_info(info::NAME));
                }
                Ok(_) => self.refuse(option, &Refusal::Unknown),
                Err(ParseError(message)) => self.reply(option, option_reply::ERR_INVALID, message.as_bytes()),
            },
            option::LIST | option::STRUCTURED_REPLY | option::STARTTLS if !data.is_empty() => {
                self.reply(option, option_reply::ERR_INVALID, b"the option takes no data");
            }
            option::LIST => {
                self.state = State::AwaitExports;
                self.actions.push_back(HandshakeAction::ListExports);
            }
            option::STRUCTURED_REPLY => {
                self.structured = true;
                self.reply(option, option_reply::ACK, &[]);
            }
            option::STARTTLS => self.start_tls(),
            option::LIST_META_CONTEXT | option::SET_META_CONTEXT => self.meta_context(option, data),
            _ => self.reply(option, option_reply::ERR_UNSUP, b"unknown option"),
        }
    }

    fn start_tls(&mut self) {
        let option = option::STARTTLS;
        if self.tls == TlsMode::Off {
            return self.reply(
                option,
                option_reply::ERR_UNSUP,
                b"this socket has no TLS: connect without it",
            );
        }
        if self.tls_started {
            return self.reply(option, option_reply::ERR_INVALID, b"TLS has started already");
        }
        // Buffered plaintext would allow an injection attack:
        // 1. An attacker on the network appends options and a write to the client's request.
        // 2. The client authenticates.
        // 3. The attacker's bytes run with the client's rights.
        if !self.inbox.is_empty() {
            return self.close(CloseReason::PlainAfterStartTls);
        }
        // Forget the earlier options, which an attacker may also have sent.
        self.structured = false;
        self.selected = None;
        self.tls_started = true;
        self.denial = None;
        self.reply(option, option_reply::ACK, &[]);
        self.actions.push_back(HandshakeAction::StartTls);
    }

    fn meta_context(&mut self, option: u32, data: &[u8]) {
        let set = option == option::SET_META_CONTEXT;
        if set {
            self.selected = None;
        }
        if !self.structured {
            return self.reply(
                option,
                option_reply::ERR_INVALID,
                b"structured replies must be negotiated first",
            );
        }
        let request = match MetaContextRequest::parse(data) {
            Ok(request) => request,
            Err(ParseError(message)) => return self.reply(option, option_reply::ERR_INVALID, message.as_bytes()),
        };
        let pending = ContextRequest::new(set, &request);
        if !pending.needs_bitmaps() || request.name.len() > EXPORT_NAME_BYTES_MAX {
            return self.send_contexts(pending, &[]);
        }
        self.actions
            .push_back(HandshakeAction::ListBitmaps(pending.export.clone()));
        self.state = State::AwaitBitmaps(pending);
    }

    fn send_contexts(&mut self, pending: ContextRequest, bitmaps: &[Bitmap]) {
        let option = if pending.selects {
            option::SET_META_CONTEXT
        } else {
            option::LIST_META_CONTEXT
        };
        let mut out = Vec::new();
        let mut contexts = Vec::new();
        for (context, data) in pending.matching_contexts(bitmaps) {
            put_reply(&mut out, option, option_reply::META_CONTEXT, &data);
            contexts.push(context);
        }
        put_reply(&mut out, option, option_reply::ACK, &[]);
        self.send(out);
        if pending.selects {
            self.selected = Some((pending.export, contexts));
        }
    }

    fn describe(&mut self, option: u32, export: &str, wants_name: bool) {
        self.state = State::AwaitDescription(PendingOption {
            option,
            export: export.to_string(),
            wants_name,
        });
        self.actions.push_back(HandshakeAction::Describe(export.to_string()));
    }

    fn send_info(&mut self, pending: &PendingOption, export: ExportInfo) {
        let mut out = Vec::new();
        let mut data = Vec::with_capacity(14);
        data.put_u16(info::EXPORT);
        data.put_u64(export.size);
        data.put_u16(self.transmission_flags(export));
        put_reply(&mut out, pending.option, option_reply::INFO, &data);
        data.clear();
        data.put_u16(info::BLOCK_SIZE);
        data.put_u32(BLOCK_BYTES_MIN);
        data.put_u32(BLOCK_BYTES_PREFERRED);
        data.put_u32(PAYLOAD_BYTES_MAX);
        put_reply(&mut out, pending.option, option_reply::INFO, &data);
        if pending.wants_name {
            data.clear();
            data.put_u16(info::NAME);
            data.put_slice(pending.export.as_bytes());
            put_reply(&mut out, pending.option, option_reply::INFO, &data);
        }
        put_reply(&mut out, pending.option, option_reply::ACK, &[]);
        self.send(out);
    }

    /// Sets whether the export in the next `supply_description` call allows only one connection per client, in which
    /// case `CAN_MULTI_CONN` is not advertised.
    pub fn set_single_connection(&mut self, is_single: bool) {
        self.is_single_connection = is_single;
    }

    fn transmission_flags(&self, export: ExportInfo) -> u16 {
        use export_flag::*;
        // An acknowledged write is durable and visible on every connection, as CAN_MULTI_CONN requires.
        let mut flags = HAS_FLAGS | SEND_FLUSH | SEND_FUA;
        flags |= if self.is_single_connection { 0 } else { CAN_MULTI_CONN };
        flags |= if export.read_only {
            READ_ONLY
        } else {
            SEND_TRIM | SEND_WRITE_ZEROES | SEND_FAST_ZERO
        };
        if self.structured { flags | SEND_DF } else { flags }
    }

    fn finish(&mut self, export: String, info: ExportInfo) {
        self.state = State::Ended;
        let selected = self.selected.take().filter(|(name, _)| *name == export);
        let structured = self.structured;
        self.actions.push_back(HandshakeAction::Transmission(Negotiated {
            export,
            info,
            structured,
            contexts: selected.map(|(_, contexts)| contexts).unwrap_or_default(),
        }));
    }

    fn refuse(&mut self, option: u32, refusal: &Refusal) {
        let reply = match refusal {
            Refusal::Shutdown => option_reply::ERR_SHUTDOWN,
            Refusal::TlsRequired => option_reply::ERR_TLS_REQD,
            Refusal::Denied(_) | Refusal::Unavailable(_) => option_reply::ERR_POLICY,
            // For this code libnbd ignores the message and reports that the server has no export of this name.
            Refusal::Unknown => option_reply::ERR_UNKNOWN,
        };
        self.reply(option, reply, refusal.to_string().as_bytes());
    }

    fn reply(&mut self, option: u32, reply: u32, data: &[u8]) {
        let mut out = Vec::with_capacity(20 + data.len());
        put_reply(&mut out, option, reply, data);
        self.send(out);
    }

    fn send(&mut self, bytes: Vec<u8>) {
        self.actions.push_back(HandshakeAction::Send(bytes));
    }

    fn close(&mut self, reason: CloseReason) {
        self.state = State::Ended;
        self.actions.push_back(HandshakeAction::Close(reason));
    }
}

fn put_reply(out: &mut Vec<u8>, option: u32, reply: u32, data: &[u8]) {
    out.put_u64(OPTION_REPLY_MAGIC);
    out.put_u32(option);
    out.put_u32(reply);
    out.put_u32(data.len() as u32);
    out.put_slice(data);
}

#[cfg(test)]
#[path = "handshake_tests.rs"]
mod tests;
