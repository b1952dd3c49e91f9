//! vhost-user-blk, with libblkio and with real guests.

mod commands;
mod guest;
mod libvirt;
mod model;
