//! Problems of compression, and the figures of a pool.

use cairn_api::admin::DeviceCompression;

use super::{Case, Cured, DEVICE_1, fill_device_1};
use crate::health::operator;
use crate::leader::testing::Rig;
use crate::limits::{NEARLY_FULL_COMPRESSION_LAG_MS_MAX, NEARLY_FULL_PERCENT};
use crate::state::tests::{GIB, device};

/// Makes each device of 1 TiB report `data_gib` of data, which is stored in 400 GiB.
fn store(rig: &mut Rig, data_gib: u64) {
    for number in 1..=3 {
        rig.disk(number).used_bytes = 400 * GIB;
        rig.disk(number).compression = Some(DeviceCompression {
            data_bytes: data_gib * GIB,
            compressed_bytes: data_gib * GIB,
            saved_bytes: (data_gib - 400) * GIB,
            ..Default::default()
        });
    }
    rig.pass(2);
}

pub(super) fn lack_of_overwrite_space_is_reported_while_data_fits_only_when_compressed(case: Case) -> Cured {
    // A device is full at 972.8 GiB.
    case.given(Rig::new(3))
        .caused_by("ssd", |rig| store(rig, 973))
        .mentions("fits only because it is compressed")
        .cured_by(|rig| store(rig, 972))
}

pub(super) fn compression_lag_is_reported_earlier_on_a_nearly_full_device_until_it_catches_up(case: Case) -> Cured {
    let report_lag = |rig: &mut Rig, lag_ms| {
        rig.disk(1).compression = Some(DeviceCompression {
            lag_ms,
            ..Default::default()
        });
        rig.pass(1);
    };
    let mut rig = Rig::new(3);
    report_lag(&mut rig, NEARLY_FULL_COMPRESSION_LAG_MS_MAX);
    case.given(rig)
        .caused_by(&device(1).uuid.to_string(), |rig| {
            fill_device_1(rig, NEARLY_FULL_PERCENT)
        })
        .mentions(DEVICE_1)
        .cured_by(|rig| report_lag(rig, 0))
}

#[test]
fn compression_ratio_raises_estimated_writable_bytes_but_not_writable_bytes() {
    let [raw, halved] = [400, 800].map(|data_gib| {
        let mut rig = Rig::new(3);
        store(&mut rig, data_gib);
        rig.call(|leader, cx| leader.handle_status_request(cx, &operator()))
            .pools
            .remove(0)
    });
    assert_eq!(halved.writable_bytes, raw.writable_bytes);
    assert_eq!(halved.estimated_writable_bytes, 2 * raw.writable_bytes);
    assert_eq!(
        (halved.used_bytes, halved.uncompressed_used_bytes),
        (1200 * GIB, 2400 * GIB)
    );
}
