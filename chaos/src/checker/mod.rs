//! The black-box consistency checker. It sees only the clients' requests and responses, and knows nothing about how the
//! cluster works.

pub mod history;
pub mod linear;
pub mod pattern;
