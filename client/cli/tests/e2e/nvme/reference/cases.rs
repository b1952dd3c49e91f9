//! The commands that both targets get.

use std::net::SocketAddr;

use cairn_testkit::nvme::{Command, ConnectOptions, Controller, Error, NEW_CONTROLLER, Queue, Status, number, text};
use cairn_testkit::rng::Rng;

use crate::nvme::rig::SIZE;
use crate::nvme::{AT, BLOCK, UNKNOWN_SUBSYSTEM, nqn};

/// The name, offset and length of a field.
type Field = (&'static str, usize, usize);

/// The fields of Identify Controller that affect how a host uses the target.
const CONTROLLER_FIELDS: &[Field] = &[
    ("CMIC", 76, 1),
    ("MDTS", 77, 1),
    ("VER", 80, 4),
    ("OAES", 92, 4),
    ("CTRATT", 96, 4),
    ("CNTRLTYPE", 111, 1),
    ("OACS", 256, 2),
    ("AERL", 259, 1),
    ("LPA", 261, 1),
    ("KAS", 320, 2),
    ("ANACAP", 343, 1),
    ("SQES", 512, 1),
    ("CQES", 513, 1),
    ("ONCS", 520, 2),
    ("FUSES", 522, 2),
    ("VWC", 525, 1),
    ("SGLS", 536, 4),
    ("IOCCSZ", 1792, 4),
    ("IORCSZ", 1796, 4),
    ("ICDOFF", 1800, 2),
    ("MSDBD", 1803, 1),
];
const NAMESPACE_FIELDS: &[Field] = &[
    ("NSZE", 0, 8),
    ("NCAP", 8, 8),
    ("NLBAF", 25, 1),
    ("FLBAS", 26, 1),
    ("NMIC", 30, 1),
    ("RESCAP", 31, 1),
    ("ANAGRPID", 92, 4),
    ("NSATTR", 99, 1),
    ("LBAF0", 128, 4),
];
const ANA_FIELDS: &[Field] = &[
    ("groups", 8, 2),
    ("group", 16, 4),
    ("namespaces", 20, 4),
    ("namespace", 48, 4),
];
/// The bit "more" of a status, which only points to the error log.
const MORE: u16 = 0x2000;

/// Returns the name of each case, with a summary of the response.
pub(super) fn run(options: &ConnectOptions, wrong_secret: &str, target: SocketAddr) -> Vec<(String, String)> {
    let mut record = Record::default();
    let (mut admin, id) = options.connect_admin(target).unwrap();
    identify(&mut record, &mut admin);
    administer(&mut record, &mut admin);
    connect(&mut record, options, target, id);
    let mut impostor = options.clone();
    impostor.secret = Some(wrong_secret.to_string());
    // Linux may close the connection before it has sent the failure message. Cairn lets the host retry.
    let refusal = impostor.connect_admin(target).err();
    assert!(matches!(
        refusal,
        Some(Error::Unauthenticated | Error::Disconnected | Error::Failed(Status(0x191)))
    ));
    record.add("discovery", options.discover(target).unwrap().remove(0).subsystem);
    record.run(&mut admin, "shut down", Command::set_property(0x14, 0x0046_4001));
    record.run(&mut admin, "CSTS after shutdown", Command::get_property(0x1c));
    drop(admin);

    let mut controller = Controller::connect(options, target).unwrap();
    // Writes are tested both in one PDU and in several.
    if !options.has_digests {
        controller.io.pdu_data_bytes_max = 16 * BLOCK;
    }
    transfer(&mut record, &mut controller.io);
    misuse(&mut record, &mut controller.io);
    record.0
}

#[derive(Default)]
struct Record(Vec<(String, String)>);

impl Record {
    fn add(&mut self, case: &str, summary: String) {
        self.0.push((case.to_string(), summary));
    }

    /// Records the status or the result of a command, and returns its data.
    fn run(&mut self, queue: &mut Queue, case: &str, command: Command) -> Vec<u8> {
        let outcome = queue.execute(command);
        let summary = match &outcome {
            Ok(response) if response.result == 0 => "ok".to_string(),
            Ok(response) => format!("ok {:#x}", response.result),
            Err(Error::Failed(status)) => format!("{:?}", Status(status.0 & !MORE)),
            Err(error) => format!("{error:?}"),
        };
        self.add(case, summary);
        outcome.map(|response| response.data).unwrap_or_default()
    }

    fn fields(&mut self, queue: &mut Queue, case: &str, command: Command, fields: &[Field]) {
        let data = queue.execute(command).unwrap().data;
        for (name, offset, length) in fields {
            self.add(
                &format!("{case}: {name}"),
                format!("{:#x}", number(&data[*offset..][..*length])),
            );
        }
    }
}

fn identify(record: &mut Record, admin: &mut Queue) {
    let start = &[("start", 0, 8)];
    record.fields(admin, "controller", Command::identify(1, 0), CONTROLLER_FIELDS);
    record.add(
        "controller: SUBNQN",
        text(&admin.execute(Command::identify(1, 0)).unwrap().data[768..1024]),
    );
    record.fields(admin, "namespace", Command::identify(0, 1), NAMESPACE_FIELDS);
    record.fields(admin, "namespace list", Command::identify(2, 0), start);
    record.fields(admin, "namespace list after 1", Command::identify(2, 1), start);
    record.fields(admin, "changed namespaces", Command::get_log(0x04, 4096), start);
    record.fields(admin, "ANA log", Command::get_log(0x0c, 52), ANA_FIELDS);
    record.fields(admin, "SMART log", Command::get_log(0x02, 512), &[("warnings", 0, 1)]);
}

fn administer(record: &mut Record, admin: &mut Queue) {
    for (case, command) in [
        ("CAP", Command::get_property(0).dword(10, 1)),
        ("CC", Command::get_property(0x14)),
        ("get unknown property", Command::get_property(0x100)),
        ("set read-only property", Command::set_property(0x08, 1)),
        ("unknown fabrics command", Command::fabrics(0x55)),
        ("identify namespace 0", Command::identify(0, 0)),
        ("identify namespace 2", Command::identify(0, 2)),
        ("identify descriptors", Command::identify(3, 1)),
        ("identify descriptors of namespace 2", Command::identify(3, 2)),
        ("identify command set of namespace", Command::identify(5, 1)),
        ("identify command set of controller", Command::identify(6, 0)),
        ("identify unknown structure", Command::identify(0x7e, 0)),
        ("identify into short buffer", Command::identify(1, 0).receiving(512)),
        ("error log", Command::get_log(0x01, 8192)),
        ("firmware log", Command::get_log(0x03, 512)),
        ("effects log", Command::get_log(0x05, 4096)),
        ("unknown log", Command::get_log(0x6e, 512)),
        ("discovery log of I/O controller", Command::get_log(0x70, 1024)),
        ("set 65536 queues", Command::set_feature(0x07, u32::MAX)),
        ("set 64 queues", Command::set_feature(0x07, 0x003f_003f)),
        ("get queue count", Command::get_feature(0x07)),
        ("set events", Command::set_feature(0x0b, 0x900)),
        ("get events", Command::get_feature(0x0b)),
        ("get write cache", Command::get_feature(0x06)),
        ("get keep-alive timeout", Command::get_feature(0x0f)),
        ("get unknown feature", Command::get_feature(0x6e)),
        ("set unknown feature", Command::set_feature(0x6e, 1)),
        ("keep alive", Command::keep_alive()),
        ("abort", Command::new(0x08).dword(10, 0x0777_0001)),
        ("format", Command::new(0x80).namespace(1)),
        ("create submission queue", Command::new(0x01)),
    ] {
        record.run(admin, case, command);
    }
}

/// Sends each command first on a new connection. `id` is that of a running controller.
fn connect(record: &mut Record, options: &ConnectOptions, target: SocketAddr, id: u16) {
    let valid = || options.connect_command(NEW_CONTROLLER, 0);
    let named = |host: &str, subsystem| ConnectOptions::new(host, subsystem).connect_command(NEW_CONTROLLER, 0);
    for (case, command) in [
        ("connect as unknown host", named(&nqn("stranger"), &options.subsystem)),
        ("connect to unknown subsystem", named(&options.host, UNKNOWN_SUBSYSTEM)),
        ("connect with unknown format", valid().dword(10, 1)),
        ("connect with empty queue", valid().dword(11, 0)),
        ("connect with short data", valid().sending(&[0; 512])),
        ("connect to static controller", options.connect_command(5, 0)),
        ("connect to unknown controller", options.connect_command(0x7777, 1)),
        ("connect queue 9", options.connect_command(id, 9)),
        ("identify before connect", Command::identify(1, 0)),
        ("get property before connect", Command::get_property(0x1c)),
    ] {
        record.run(&mut options.open(target).unwrap(), case, command);
    }
    let mut unauthenticated = options.open(target).unwrap();
    unauthenticated.execute(valid()).unwrap();
    record.run(
        &mut unauthenticated,
        "identify before authentication",
        Command::identify(1, 0),
    );
    let (mut disabled, _) = options.connect_queue(target, NEW_CONTROLLER, 0).unwrap();
    record.run(&mut disabled, "identify before enabling", Command::identify(1, 0));
    record.run(&mut disabled, "second connect", valid());
}

/// After each command, the disk must have the content of a model.
fn transfer(record: &mut Record, io: &mut Queue) {
    let mut rng = Rng::new(1);
    let mut model = vec![0; 1 << 20];
    let mut check = |case: &str, command, model: &[u8]| {
        record.run(io, case, command);
        assert!(
            io.execute(Command::read(AT, model.len())).unwrap().data == model,
            "{case}"
        );
    };
    for (offset, bytes) in [
        (0, 1 << 20),
        (512, 512),
        (3584, 1024),
        (8192, 8192),
        (20480, 8704),
        (33280, 200 << 10),
    ] {
        let data = &mut model[offset..][..bytes];
        rng.fill(data);
        let command = Command::write(AT + offset as u64, data);
        check(&format!("write {bytes} bytes"), command, &model);
    }
    model[1536..][..3 * BLOCK].fill(0);
    check("write zeroes", Command::write_zeroes(AT + 1536, 3 * BLOCK), &model);
    let ranges = [(8 * BLOCK, BLOCK), (16 * BLOCK, 32 * BLOCK)];
    let deallocate = Command::deallocate(&ranges.map(|(offset, bytes)| (AT + offset as u64, bytes)));
    check("dataset hint", deallocate.clone().dword(11, 1), &model);
    ranges
        .into_iter()
        .for_each(|(offset, bytes)| model[offset..][..bytes].fill(0));
    check("deallocate", deallocate, &model);
    model[..512].fill(5);
    check(
        "write with FUA",
        Command::write(AT, &[5; 512]).dword(12, 1 << 30),
        &model,
    );
    check("flush", Command::flush(), &model);
    check("compare equal", Command::compare(AT, &model[..BLOCK]), &model);
    check("compare unequal", Command::compare(AT, &[6; 512]), &model);
}

fn misuse(record: &mut Record, io: &mut Queue) {
    let [_, fused_write] = Command::compare_and_write(AT, &[0; 512], &[0; 512]);
    for (case, command) in [
        ("read last sector", Command::read(SIZE - 512, 512)),
        ("read across end", Command::read(SIZE - 512, 1024)),
        ("read far behind end", Command::read(1 << 60, 512)),
        ("write behind end", Command::write(SIZE, &[1; 512])),
        ("large write behind end", Command::write(SIZE, &[1; 4 * BLOCK])),
        ("write zeroes behind end", Command::write_zeroes(SIZE, BLOCK)),
        ("deallocate behind end", Command::deallocate(&[(SIZE, BLOCK)])),
        ("read 2 MiB", Command::read(0, 2 << 20)),
        ("read into short buffer", Command::read(AT, BLOCK).receiving(512)),
        (
            "write from short buffer",
            Command::write(AT, &[1; BLOCK]).sending(&[1; 512]),
        ),
        ("read namespace 0", Command::read(AT, 512).namespace(0)),
        ("read namespace 2", Command::read(AT, 512).namespace(2)),
        ("flush all namespaces", Command::flush().namespace(u32::MAX)),
        ("unknown I/O command", Command::new(0x7c).namespace(1)),
        (
            "reservation report",
            Command::new(0x0e).namespace(1).dword(10, 127).receiving(512),
        ),
        ("get property on I/O queue", Command::get_property(0x1c)),
        ("half of a fused pair", fused_write),
        ("read after errors", Command::read(AT, 512)),
    ] {
        record.run(io, case, command);
    }
}
