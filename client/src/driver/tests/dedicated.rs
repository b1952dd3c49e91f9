//! A session that moves between its channel and a dedicated connection, with a stand-in for the node.

use cairn_proto::message::{Credit, Padding, Ticket};

use super::channels::{connect, say, send};
use super::*;
use crate::driver::limits::EARLY_BYTES_MAX;

const TICKET: Ticket = Ticket {
    device: cairn_proto::ids::DeviceUuid([0; 16]),
    nonce: [5; 16],
};
const SWITCH: Message = Message::Switch(Empty);
const SESSION_ENDED: &str = "disconnected 0 refused=false";

trait Socket: Read + Write {}
impl<T: Read + Write> Socket for T {}

/// Session 0, which has accepted an invitation and still uses its channel. Session 1 shares that connection.
struct Invited {
    world: Rig,
    node: TcpListener,
    shared: Box<dyn Socket>,
    dedicated: Box<dyn Socket>,
}

impl Invited {
    fn start() -> Invited {
        let world = start();
        let node = TcpListener::bind("127.0.0.1:0").unwrap();
        connect(&world, 0, &node);
        connect(&world, 1, &node);
        let mut shared: Box<dyn Socket> = Box::new(tls::accept(&node));
        for channel in [0, 1] {
            say(&mut shared, channel, Message::Credit(Credit { bytes: 0 }));
        }
        world.wait_for_event("connected 1");
        let dedicated = invite(&node, &mut shared);
        Invited {
            world,
            node,
            shared,
            dedicated,
        }
    }

    /// The same after both sides have switched to the dedicated connection.
    fn switched() -> Invited {
        let mut it = Invited::start();
        say(&mut it.shared, 0, SWITCH);
        assert_eq!(receive_frame(&mut it.shared).message, SWITCH);
        it
    }

    /// Waits for `count` frames of session 0, and returns their numbers in the order in which the core got them.
    fn delivered(&self, count: usize) -> Vec<u16> {
        let numbers = || {
            let shared = self.world.shared();
            Vec::from_iter(shared.frames.iter().filter_map(|(conn, it)| match &it.message {
                Message::Echoed(padding) if *conn == ConnId(0) => Some(padding.bytes),
                _ => None,
            }))
        };
        wait("the frames", || numbers().len() >= count);
        numbers()
    }

    /// Returns when the driver has had a turn to read all that was sent to it before, on either connection.
    fn settle(&mut self) {
        for _ in 0..2 {
            let before = self.world.shared().frames.len();
            say(&mut self.shared, 1, Message::Pong(Empty));
            wait("the other session's frame", || {
                self.world.shared().frames.len() > before
            });
        }
    }

    fn is_dedicated_closed(&mut self) -> bool {
        use std::io::ErrorKind::{ConnectionReset, UnexpectedEof};
        let result = self.dedicated.read(&mut [0]);
        result.is_err_and(|error| matches!(error.kind(), ConnectionReset | UnexpectedEof))
    }

    fn close_dedicated(&mut self) {
        self.dedicated = Box::new(std::io::empty());
    }
}

fn invite(node: &TcpListener, shared: &mut impl Write) -> Box<dyn Socket> {
    say(shared, 0, Message::Invite(TICKET));
    let mut dedicated = tls::accept(node);
    assert_eq!(receive_frame(&mut dedicated).message, Message::Accept(TICKET));
    Box::new(dedicated)
}

fn numbered(number: u16) -> Message {
    Message::Echoed(Padding { bytes: number })
}

#[test]
fn frames_keep_their_order_on_the_way_to_a_dedicated_connection_and_back() {
    let mut it = Invited::start();
    send(&it.world, 0, 1, Message::Ping(Empty));
    assert_eq!(receive_frame(&mut it.shared).correlation.0, 1);
    say(&mut it.dedicated, 0, numbered(2));
    it.settle();
    say(&mut it.shared, 0, numbered(1));
    say(&mut it.shared, 0, SWITCH);
    assert_eq!(it.delivered(2), [1, 2]);
    assert_eq!(receive_frame(&mut it.shared).message, SWITCH);
    send(&it.world, 0, 2, Message::Ping(Empty));
    assert_eq!(receive_frame(&mut it.dedicated).correlation.0, 2);

    say(&mut it.shared, 0, numbered(4));
    it.settle();
    say(&mut it.dedicated, 0, numbered(3));
    say(&mut it.dedicated, 0, SWITCH);
    assert_eq!(it.delivered(4), [1, 2, 3, 4]);
    assert_eq!(receive_frame(&mut it.dedicated).message, SWITCH);
    it.close_dedicated();
    it.settle();
    send(&it.world, 0, 3, Message::Ping(Empty));
    assert_eq!(receive_frame(&mut it.shared).correlation.0, 3);
    assert_eq!((it.world.count("connected 0"), it.world.count(SESSION_ENDED)), (1, 0));
}

#[test]
fn refused_dedicated_connection_leaves_the_session_on_its_channel() {
    let mut it = Invited::start();
    it.close_dedicated();
    it.settle();
    say(&mut it.shared, 0, numbered(1));
    assert_eq!(it.delivered(1), [1]);
    assert_eq!(it.world.count(SESSION_ENDED), 0);
}

#[test]
fn second_invitation_replaces_an_unused_dedicated_connection() {
    let mut it = Invited::start();
    let _second = invite(&it.node, &mut it.shared);
    assert!(it.is_dedicated_closed());
    assert_eq!(it.world.count(SESSION_ENDED), 0);
}

#[test]
fn switch_to_a_broken_path_ends_the_session_without_its_early_frames() {
    let mut it = Invited::start();
    say(&mut it.dedicated, 0, numbered(1));
    it.close_dedicated();
    it.settle();
    it.settle();
    say(&mut it.shared, 0, SWITCH);
    it.world.wait_for_event(SESSION_ENDED);
    assert_eq!(receive_frame(&mut it.shared).message, Message::Close(Empty));
    assert!(it.delivered(0).is_empty());
}

#[test]
fn loss_of_the_dedicated_connection_in_use_closes_the_channel() {
    let mut it = Invited::switched();
    it.close_dedicated();
    it.world.wait_for_event(SESSION_ENDED);
    assert_eq!(receive_frame(&mut it.shared).message, Message::Close(Empty));
}

#[test]
fn last_responses_of_a_stopping_device_arrive_after_it_has_closed_the_channel() {
    let mut it = Invited::switched();
    say(&mut it.shared, 0, Message::Close(Empty));
    it.settle();
    say(&mut it.dedicated, 0, numbered(1));
    assert_eq!((it.delivered(1), it.world.count(SESSION_ENDED)), (vec![1], 0));
    it.close_dedicated();
    it.world.wait_for_event(SESSION_ENDED);
}

#[test]
fn core_closes_both_paths_of_a_session() {
    let mut it = Invited::switched();
    it.world.act(Action::Disconnect { conn: ConnId(0) });
    assert_eq!(receive_frame(&mut it.shared).message, Message::Close(Empty));
    assert!(it.is_dedicated_closed());
}

#[test]
fn too_many_early_frames_end_the_session() {
    let mut it = Invited::start();
    let frame = Envelope::new(Correlation(0), write(256)).encode();
    let bytes = [&[frame.head][..], &frame.data].concat().concat();
    // The client closes the connection somewhere in the last frames.
    let _ = (0..=EARLY_BYTES_MAX >> 20).try_for_each(|_| it.dedicated.write_all(&bytes));
    it.world.wait_for_event(SESSION_ENDED);
    assert_eq!(receive_frame(&mut it.shared).message, Message::Close(Empty));
}
