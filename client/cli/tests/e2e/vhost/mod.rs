//! vhost-user-blk, with libblkio and with real guests.

mod commands;
mod domains;
mod guest;
mod libvirt;
mod model;
