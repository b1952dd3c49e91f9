//! What other programs, and other versions, know by name or number. It may only grow.

use cairn_api::{Code, ProblemCode};
use cairn_ops::FailureKind;

use crate::golden;

#[test]
fn api_calls_fields_and_enum_values_stay_backward_compatible() {
    let pool = cairn_api::descriptors();
    let mut lines = Vec::new();
    for message in pool.all_messages() {
        lines.extend(message.fields().map(|field| {
            let label = if field.is_list() {
                "repeated "
            } else if field.supports_presence() {
                "optional "
            } else {
                ""
            };
            format!("{} = {}: {label}{:?}", field.full_name(), field.number(), field.kind())
        }));
    }
    for values in pool.all_enums() {
        lines.extend(
            values
                .values()
                .map(|it| format!("{} = {}", it.full_name(), it.number())),
        );
    }
    for service in pool.services() {
        lines.extend(
            service
                .methods()
                .map(|it| format!("{}({}): {}", it.full_name(), it.input().name(), it.output().name())),
        );
    }
    golden().growing("api", lines.iter().map(|line| line.replace("cairn.", "")));
}

#[test]
fn codes_and_metrics_keep_their_names() {
    use FailureKind::*;
    let exits = [
        Failed,
        Usage,
        NotFound,
        Exists,
        Unreachable,
        Refused,
        Occupied,
        Unhealthy,
        Damaged,
        Denied,
    ];
    let mut lines = Vec::from(exits.map(|kind| format!("exit {} {}", kind.exit_code(), kind.name())));
    lines.extend(
        Code::ALL
            .iter()
            .map(|code| format!("error {} {:?}", code.as_str(), code.grpc())),
    );
    lines.extend(ProblemCode::ALL.iter().map(|code| format!("problem {}", code.as_str())));
    let metrics = cairn_http::catalog::ALL.iter().flat_map(|(_, metrics)| *metrics);
    lines.extend(metrics.map(|metric| format!("metric {} {}", metric.name, metric.kind)));
    golden().growing("names", lines);
}
