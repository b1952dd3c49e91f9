//! Runs a test with each I/O engine.

use crate::driver::IoEngineSetting;

/// Declares two tests for each function, one for each engine. The functions take an [`IoEngineSetting`].
/// The calling crate must depend on `cairn-testkit`.
#[macro_export]
macro_rules! for_each_engine {
    (async: $($name:ident),+ $(,)?) => {
        $($crate::for_each_engine!(@module $name, [#[tokio::test(flavor = "multi_thread")] async], [.await]);)+
    };
    (@module $name:ident, [$($head:tt)*], [$($tail:tt)*]) => {
        mod $name {
            use $crate::driver::IoEngineSetting;

            $($head)* fn io_uring() {
                if $crate::testing::has_io_uring(cairn_testkit::tools::skip) {
                    super::$name(IoEngineSetting::IoUring)$($tail)*;
                }
            }

            $($head)* fn threads() {
                super::$name(IoEngineSetting::Threads)$($tail)*;
            }
        }
    };
    ($($name:ident),+ $(,)?) => {
        $($crate::for_each_engine!(@module $name, [#[test]], []);)+
    };
}

/// Whether this process may use io_uring. If not, `skip` gets the reason, to report the calling test as skipped.
pub fn has_io_uring(skip: fn(&str) -> bool) -> bool {
    match IoEngineSetting::Auto.probe().expect("one engine is available").fallback {
        None => true,
        Some(reason) => skip(&format!("tests the ring, and {reason}")),
    }
}
