//! End to end: real processes of `cairn`, used by real programs. All of it is one program, so that tests that wait for
//! a cluster wait beside each other.

#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "these tests watch real processes in real time, and a panic is how a test fails"
)]

mod access;
mod attacks;
mod audit;
mod backups;
mod balance;
mod block;
mod bulk_lane;
mod cli;
mod clocks;
mod clones;
mod compression;
mod console;
mod csi;
mod damage;
mod dev;
mod discards;
mod disk_changes;
mod disk_size;
mod disks;
mod edges;
mod encrypt;
mod example;
mod export;
mod export_window;
mod faults;
mod faulty_disk;
mod frontends;
mod full_file_system;
mod guest;
mod guest_errors;
mod guide;
mod homes;
mod hostile;
mod identity;
mod impostor;
mod interrupted;
mod io_engines;
mod jobs;
mod limited_jobs;
mod limits;
mod living_guest;
mod locks;
mod members;
mod memory;
mod meta_damage;
mod migrate;
mod mirrors;
mod missing_copy;
mod monitoring;
mod movers;
mod nbd_clients;
mod neighbours;
mod network_threads;
mod nodes;
mod nvme;
mod on_full;
mod one_guest;
mod optional_parts;
mod paths;
mod pools;
mod ports;
mod power;
mod probes;
mod programs;
mod proxmox;
mod reads;
mod rebuild;
mod recording;
mod recover;
#[cfg(feature = "canary")]
mod recover_level;
mod refusals;
mod refused_items;
mod reload;
mod replicas;
mod restricted_hosts;
mod root;
mod runbook;
mod sets;
mod setup;
mod shared_connection;
mod slow;
mod stand_in;
mod stores;
mod support;
mod system_disk;
mod takeover;
mod tenants;
mod threads;
mod true_output;
mod twins;
mod upgrade;
mod vhost;
mod waits;
mod week;
mod wrong_cluster;
