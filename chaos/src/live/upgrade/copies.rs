//! Creates snapshots, clones and backups with each program version in turn, and checks that the next version can read
//! them.

use cairn_testkit::cluster::Part;
use cairn_testkit::nbd::{Command, Connection};

use crate::live::recover::{command, compare, load_until};
use crate::live::rekey;
use crate::live::report::{Failure, FailureKind};
use crate::live::run::{IO_BOUND, Run};
use crate::live::snapshots::{read, recovered};

pub(super) const MOVER: Part = Part::Mover(1);
/// A volume with known content, because only this module writes to it.
const VOLUME: &str = "saved";
const VOLUME_BYTES: usize = 2 << 20;
/// Number of bytes that a round writes. The next round overwrites half of them.
const ROUND_BYTES: usize = 128 << 10;
const EXPORT: u8 = 2;

#[derive(Default)]
pub(super) struct Copies {
    /// The content of each round's snapshot and backup.
    images: Vec<Vec<u8>>,
    /// Checksums of the snapshots and clones of a volume under load.
    checksums: Vec<String>,
}

impl Copies {
    /// Creates a store and the volume, and starts a mover.
    pub(super) fn begin(run: &mut Run) -> Result<Copies, Failure> {
        let store = run.cluster.dir().join("store");
        let kek = rekey::name(0);
        std::fs::create_dir(&store).map_err(|error| Failure::new(FailureKind::Setup, format!("no store: {error}")))?;
        let config = run.cluster.configure_movers(&format!(
            "[keys.{kek}]\nfile = '{kek}'\n[stores.nas]\nurl = 'file://{}'\nkek = '{kek}'",
            store.display()
        ))?;
        command(
            run,
            &["--config", &config.to_string_lossy(), "store", "init", "nas", "--yes"],
        )?;
        run.start(MOVER)?;
        run.cluster
            .create_volume_under(VOLUME, &VOLUME_BYTES.to_string(), Some(&kek))?;
        Ok(Copies::default())
    }

    pub(super) fn add_and_check(&mut self, run: &mut Run) -> Result<(), Failure> {
        let round = self.images.len();
        recovered::add(run, round)?;
        let checksums = recovered::contents(run)?;
        compare(&self.checksums, &checksums[..checksums.len() - 1])?;
        self.checksums = checksums;

        self.write(run)?;
        command(run, &["snapshot", "create", &format!("{VOLUME}@round-{round}")])?;
        load_until(run, "the mover answers", |run| {
            run.cluster.ask(&["backup", "list"]).is_success()
        })?;
        command(run, &["backup", "create", VOLUME])?;
        let listed = command(run, &["backup", "list", VOLUME])?;
        let mut backups = Vec::from_iter(listed["backups"].as_array().into_iter().flatten());
        backups.sort_by_key(|backup| backup["taken_unix_ms"].as_u64());
        for (made, image) in self.images.iter().enumerate() {
            let name = backups
                .get(made)
                .and_then(|it| it["name"].as_str())
                .unwrap_or("missing");
            let restored = format!("restored-{made}-in-{round}");
            command(run, &["backup", "restore", &format!("{VOLUME}@{name}"), &restored])?;
            for disk in [restored, format!("{VOLUME}@round-{made}")] {
                if read(run, EXPORT, &disk, VOLUME_BYTES as u64)? != *image {
                    return Err(Failure::new(FailureKind::Data, format!("{disk} has the wrong content")));
                }
            }
        }
        Ok(())
    }

    fn write(&mut self, run: &mut Run) -> Result<(), Failure> {
        let mut image = self.images.last().cloned().unwrap_or_else(|| vec![0; VOLUME_BYTES]);
        let offset = self.images.len() * ROUND_BYTES / 2;
        let data = &mut image[offset..][..ROUND_BYTES];
        run.rng.fill(data);
        let written = Connection::open(&run.cluster.socket(EXPORT), VOLUME).and_then(|mut connection| {
            connection.ask(
                Command::Write { fua: false },
                offset as u64,
                ROUND_BYTES as u32,
                data,
                IO_BOUND,
            )?;
            connection.submit(Command::Disconnect, 0, 0, &[]).map(drop)
        });
        self.images.push(image);
        written.map_err(|error| Failure::new(FailureKind::GuestError, format!("{VOLUME} can't be written: {error}")))
    }
}
