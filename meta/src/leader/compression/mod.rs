//! The leader's part in compression: it tells each node which volumes to skip and which to compact, and follows the
//! compactions to their end (rules CA4 and CA5). The devices decide everything else.

mod compactions;
mod policy;
#[cfg(test)]
mod tests;

pub(super) use compactions::Compactions;
pub(super) use policy::CompressionPolicies;
