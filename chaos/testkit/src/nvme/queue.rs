//! One TCP connection, which carries a submission queue and its completion queue.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use rustix::net::{self, AddressFamily, SocketFlags, SocketType};

use super::limits::{COMMAND_TIMEOUT, READ_BYTES};
use super::pdu::{self, Pdu};
use super::{Command, Error, Response, Status, number};

/// A queue with any number of commands in flight. It panics if the target violates the protocol.
pub struct Queue {
    pub(super) stream: TcpStream,
    has_digests: bool,
    /// Maximum amount of data in an H2CData PDU. The target announces it, and a test may lower it.
    pub pdu_data_bytes_max: usize,
    last_id: u16,
    in_flight: BTreeMap<u16, InFlight>,
    buffer: Vec<u8>,
    inbox: Vec<u8>,
    /// Bytes of `inbox` that were decoded.
    decoded: usize,
}

struct InFlight {
    command: Command,
    received: Vec<u8>,
}

impl Queue {
    /// Opens a connection over IPv4, and sends nothing yet.
    pub fn open(source: IpAddr, target: SocketAddr) -> io::Result<Queue> {
        let socket = net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        net::bind(&socket, &SocketAddr::new(source, 0))?;
        net::connect(&socket, &target)?;
        let stream = TcpStream::from(socket);
        stream.set_nodelay(true)?;
        stream.set_write_timeout(Some(COMMAND_TIMEOUT))?;
        Ok(Queue {
            stream,
            has_digests: false,
            pdu_data_bytes_max: 0,
            last_id: 0,
            in_flight: BTreeMap::new(),
            buffer: vec![0; READ_BYTES],
            inbox: Vec::new(),
            decoded: 0,
        })
    }

    /// Exchanges the first PDUs, and enables both digests or none.
    pub fn initialize(&mut self, has_digests: bool) -> Result<(), Error> {
        let request = Pdu::ic_request(has_digests);
        self.send_bytes(&request.encode(false))?;
        let response = self.receive_pdu(COMMAND_TIMEOUT)?;
        assert_eq!(response.kind, pdu::IC_RESPONSE);
        assert_eq!(
            response.header[..4],
            request.header[..4],
            "version, alignment and digests"
        );
        self.has_digests = has_digests;
        self.pdu_data_bytes_max = number(&response.header[4..8]) as usize;
        Ok(())
    }

    /// Sends arbitrary bytes.
    pub fn send_bytes(&mut self, bytes: &[u8]) -> Result<(), Error> {
        Ok(self.stream.write_all(bytes)?)
    }

    /// Returns the next PDU. The queue remains usable after a timeout.
    pub fn receive_pdu(&mut self, timeout: Duration) -> Result<Pdu, Error> {
        loop {
            if let Some((pdu, length)) = Pdu::decode(&self.inbox[self.decoded..], self.has_digests) {
                self.decoded += length;
                return match pdu.kind {
                    pdu::C2H_TERMINATION => Err(Error::Terminated(number(&pdu.header[..2]) as u16)),
                    _ => Ok(pdu),
                };
            }
            self.inbox.drain(..self.decoded);
            self.decoded = 0;
            self.stream
                .set_read_timeout(Some(timeout.max(Duration::from_millis(1))))?;
            match self.stream.read(&mut self.buffer) {
                Ok(0) => return Err(Error::Disconnected),
                Ok(count) => self.inbox.extend_from_slice(&self.buffer[..count]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Sends a command, and returns its id.
    pub fn submit(&mut self, command: Command) -> Result<u16, Error> {
        let mut ids = (self.last_id + 1..u16::MAX).chain(0..u16::MAX);
        let id = ids.find(|id| !self.in_flight.contains_key(id)).expect("an id is free");
        self.last_id = id;
        let capsule = command.capsule(id).encode(self.has_digests);
        let received = Vec::new();
        self.in_flight.insert(id, InFlight { command, received });
        self.send_bytes(&capsule).map(|()| id)
    }

    /// Transfers data until any command completes. The queue remains usable after a timeout.
    pub fn receive(&mut self, timeout: Duration) -> Result<Response, Error> {
        loop {
            let pdu = self.receive_pdu(timeout)?;
            assert_eq!(pdu.header.len(), 16, "{pdu:?}");
            match pdu.kind {
                pdu::RESPONSE => return Ok(self.complete(&pdu.header)),
                pdu::C2H_DATA => self.accept_data(&pdu),
                pdu::R2T => self.send_data(&pdu)?,
                _ => panic!("a target must not send {pdu:?}"),
            }
        }
    }

    /// Sends commands back to back, and returns their responses in the same order. No other command may complete.
    pub fn execute_all(&mut self, commands: &[Command]) -> Result<Vec<Response>, Error> {
        let ids = commands.iter().map(|command| self.submit(command.clone()));
        let ids = ids.collect::<Result<Vec<_>, _>>()?;
        let responses = ids.iter().map(|_| self.receive(COMMAND_TIMEOUT));
        let mut responses = responses.collect::<Result<Vec<_>, _>>()?;
        responses.sort_by_key(|response| ids.iter().position(|id| *id == response.id));
        assert_eq!(responses[0].id, ids[0], "an earlier command has completed");
        Ok(responses)
    }

    /// Runs one command. A status other than success is an error.
    pub fn execute(&mut self, command: Command) -> Result<Response, Error> {
        self.execute_all(&[command])?.remove(0).checked()
    }

    fn complete(&mut self, entry: &[u8]) -> Response {
        let id = number(&entry[12..14]) as u16;
        let status = Status(number(&entry[14..]) as u16 >> 1);
        let done = self
            .in_flight
            .remove(&id)
            .expect("a response names a command in flight");
        if status == Status::SUCCESS {
            assert_eq!(done.received.len(), done.command.receive_bytes);
        }
        Response {
            id,
            status,
            result: number(&entry[..8]),
            data: done.received,
        }
    }

    fn accept_data(&mut self, pdu: &Pdu) {
        let (id, range) = transfer(pdu);
        let read = self.in_flight.get_mut(&id).expect("data names a command in flight");
        assert_eq!((range.start, range.len()), (read.received.len(), pdu.data.len()));
        assert_eq!(pdu.flags & pdu::FLAG_LAST != 0, range.end == read.command.receive_bytes);
        assert_eq!(
            pdu.flags & pdu::FLAG_SUCCESS,
            0,
            "flow control demands a response capsule"
        );
        read.received.extend(&pdu.data);
    }

    fn send_data(&mut self, r2t: &Pdu) -> Result<(), Error> {
        let (id, range) = transfer(r2t);
        for start in range.clone().step_by(self.pdu_data_bytes_max) {
            let end = range.end.min(start + self.pdu_data_bytes_max);
            let pdu = Pdu::h2c_data(
                r2t,
                start,
                &self.in_flight[&id].command.data[start..end],
                end == range.end,
            );
            self.send_bytes(&pdu.encode(self.has_digests))?;
        }
        Ok(())
    }
}

/// Returns the command and the part of its buffer that an R2T or C2HData PDU names.
fn transfer(pdu: &Pdu) -> (u16, std::ops::Range<usize>) {
    let offset = number(&pdu.header[4..8]) as usize;
    let length = number(&pdu.header[8..12]) as usize;
    (number(&pdu.header[..2]) as u16, offset..offset + length)
}
