#![allow(unreachable_pub, reason = "the macros declare public types")]

use super::*;
use crate::state::codec::parts::{PartReader, PartWriter, Section as _, tables};
use crate::state::collections::map::Map;

record! {
    pub struct OldDisk {
        pub name: String,
        pub size: u64,
    }
}

record! {
    pub struct NewDisk {
        pub name: String,
        #[since(TEST_LEVEL)]
        pub stripes: Option<u8>,
        pub size: u64,
    }
}

numbered! {
    pub enum Bus {
        Sata = 1,
        #[since(TEST_LEVEL)]
        Nvme = 2,
    }
}

tables! {
    struct Inventory {
        disks: Map<u8, NewDisk>,
        #[since(TEST_LEVEL)]
        spares: Map<u8, u8>,
    }
}

const TOO_LOW: LevelTooLow = LevelTooLow {
    level: Level::FIRST,
    needed: Level::TEST_ONLY,
};

fn disk(stripes: Option<u8>) -> NewDisk {
    NewDisk {
        name: "d".into(),
        stripes,
        size: 7,
    }
}

fn encode_at(level: Level, value: &impl Codec) -> Result<Vec<u8>, LevelTooLow> {
    let mut out = Encoder::new(level);
    value.encode(&mut out);
    out.finish()
}

#[test]
fn record_with_an_unused_new_field_has_the_bytes_of_the_old_record() {
    let old = OldDisk {
        name: "d".into(),
        size: 7,
    };
    assert_eq!(disk(None).encode_with_level(), old.encode_with_level());
    assert_eq!(NewDisk::decode_with_level(&old.encode_with_level()), Ok(disk(None)));
}

#[test]
fn new_field_raises_the_level_of_every_value_that_contains_it() {
    let nested = Some(vec![disk(None), disk(Some(4))]);
    assert_eq!(nested.level(), Level::TEST_ONLY);
    assert_eq!(encode_at(Level::FIRST, &nested), Err(TOO_LOW));
    assert_eq!(Codec::decode_with_level(&nested.encode_with_level()), Ok(nested));
}

#[test]
fn new_variant_is_neither_encoded_nor_decoded_below_its_level() {
    assert_eq!(encode_at(Level::FIRST, &Bus::Sata), Ok(vec![1]));
    assert_eq!(encode_at(Level::FIRST, &Bus::Nvme), Err(TOO_LOW));
    assert!(Bus::decode(&mut Decoder::new(&[2], Level::FIRST)).is_err());
    assert_eq!(Bus::decode(&mut Decoder::new(&[2], Level::TEST_ONLY)), Ok(Bus::Nvme));
}

#[test]
fn decoding_refuses_unknown_levels() {
    for level in [Level(2), Level::TEST_ONLY.next()] {
        let bytes = encode_at(Level::FIRST, &(level, Bus::Sata)).unwrap();
        assert_eq!(
            Bus::decode_with_level(&bytes),
            Err(DecodeError::Invalid("feature level"))
        );
    }
}

#[test]
fn snapshot_fails_instead_of_dropping_a_new_table_or_field() {
    let round_trip = |inventory: &Inventory, level| {
        let mut bytes = Vec::new();
        let mut out = PartWriter::new(&mut bytes, b"CAIRNTST").unwrap().at_level(level);
        inventory.write_to(&mut out).and_then(|()| out.finish()).ok()?;
        let mut bytes = &bytes[..];
        let mut reader = PartReader::new(&mut bytes, b"CAIRNTST").unwrap().at_level(level);
        Some(Inventory::read_from(&mut reader).unwrap())
    };
    for (stripes, spare, is_old) in [(None, None, true), (Some(4), None, false), (None, Some((1, 1)), false)] {
        let inventory = Inventory {
            disks: Map::from_iter([(1, disk(stripes))]),
            spares: Map::from_iter(spare),
        };
        assert_eq!(round_trip(&inventory, Level::FIRST), is_old.then(|| inventory.clone()));
        assert_eq!(round_trip(&inventory, Level::TEST_ONLY), Some(inventory));
    }
}
