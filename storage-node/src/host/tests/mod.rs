mod access;
mod background;
mod compact_read;
mod damage;
mod fencing;
mod fetch;
mod sessions;
mod support;
