//! The writer against the reader. The end-to-end tests compare both with `qemu-img`.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

const LINEAGE: Option<Lineage> = Some(Lineage {
    snapshot: SnapshotId(2),
    since: Some(SnapshotId(1)),
    digest: None,
    stamp_s: 4,
    since_digest: Some(Digest(3)),
});
/// The content of the disk before the increment.
const OLD: u8 = 0xee;

/// A disk that ignores what lies beyond it: a damaged image may claim any size.
impl Sink for Vec<u8> {
    fn data(&mut self, offset: u64, data: Bytes) -> Result<(), Failure> {
        if let Some(range) = self.get_mut(offset as usize..offset as usize + data.len()) {
            range.copy_from_slice(&data);
        }
        Ok(())
    }

    fn zeroes(&mut self, offset: u64, length: u64) -> Result<(), Failure> {
        self.data(offset, vec![0; length as usize].into())
    }
}

/// A disk and its increment. Each change has unchanged sectors, changed sectors, and their new byte.
fn increment(changes: &[(usize, usize, u8)], layout: fn(u64) -> Layout) -> (Vec<u8>, Vec<u8>) {
    let mut layout = layout(
        changes
            .iter()
            .map(|(same, changed, _)| (same + changed) as u64 * 512)
            .sum(),
    );
    let mut disk = Vec::new();
    let mut file = Vec::new();
    for (same, changed, byte) in changes {
        disk.append(&mut vec![OLD; same * 512]);
        let start = disk.len() as u64;
        disk.append(&mut vec![*byte; changed * 512]);
        layout
            .add(
                start..disk.len() as u64,
                if *byte == 0 { Content::Zeroes } else { Content::Data },
            )
            .unwrap();
    }
    write_tables(
        &mut file,
        &layout,
        LINEAGE,
        Some(&Backing {
            name: "base".into(),
            format: Format::Raw,
        }),
    )
    .unwrap();
    layout
        .data()
        .for_each(|bytes| file.extend_from_slice(&disk[bytes.start as usize..bytes.end as usize]));
    (disk, file)
}

fn restored(file: Vec<u8>, size: usize) -> Result<(Vec<u8>, Option<Lineage>), Failure> {
    let image = Image::of_format(Input::pipe(std::io::Cursor::new(file)), Format::Qcow2)?;
    let lineage = image.header().and_then(Header::source_snapshot);
    let mut disk = vec![OLD; size];
    image.read(&mut disk)?;
    Ok((disk, lineage))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]
    #[test]
    fn incremental_image_yields_disk_and_truncated_one_fails(
        changes in vec((prop_oneof![0..3usize, 0..5000usize], prop_oneof![1..20usize, 1..3000usize], 0..3u8), 1..8),
        is_fine: bool,
    ) {
        let (disk, file) = increment(&changes, if is_fine { Layout::increment } else { Layout::full });
        prop_assert!(restored(file[..file.len() - 1].to_vec(), 0).is_err());
        prop_assert!(restored(file, disk.len()) == Ok((disk, LINEAGE)));
    }
}

#[test]
fn no_wrong_byte_in_a_header_or_table_causes_a_panic() {
    let (_, file) = increment(&[(0, 8, 1), (8, 8, 0)], Layout::increment);
    let mut refused = 0;
    for at in (0..176).chain(3 * 4096..3 * 4096 + 8).chain(4 * 4096..4 * 4096 + 24) {
        for byte in [0, 1, 9, 21, 0x40, 0x7f, 0xff] {
            let mut file = file.clone();
            file[at] = byte;
            refused += usize::from(restored(file, 0).is_err());
        }
    }
    assert!(refused > 300, "{refused}");
}

#[test]
fn pipe_supports_long_forward_and_short_backward_seeks() {
    let step = crate::limits::PIPE_LOOK_BACK_BYTES;
    let mut bytes = vec![0; 3 * step as usize + 1];
    (bytes[2 * step as usize], bytes[3 * step as usize]) = (2, 3);
    let mut input = Input::pipe(std::io::Cursor::new(bytes));
    for steps in [0, 3, 2] {
        assert_eq!(input.read(steps * step, 1), Ok(vec![steps as u8]));
    }
    assert_eq!(input.read(step, 1), Err(input::needs_file()));
    assert_eq!(input.read_up_to(9 * step, 1), Ok(vec![]));
}
