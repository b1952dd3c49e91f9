//! Limits on what volumes may use: the quotas of tenants, placement profiles, and QoS.

pub mod profiles;
pub mod qos;
pub mod tenants;
