//! The commands of the admin queue.

use std::time::Duration;

use super::{Controller, ControllerEvent, Subsystem};
use crate::nvme::protocol::command::{ALL_NAMESPACES, Command, Fields, Fuse, NAMESPACE, Status, admin, fabrics};
use crate::nvme::protocol::identify::{VERSION, identify};
use crate::nvme::protocol::limits::{IO_QUEUES_MAX, QUEUE_DEPTH_MAX};
use crate::nvme::protocol::logs;

const PROPERTY_CAPABILITIES: u32 = 0x00;
const PROPERTY_VERSION: u32 = 0x08;
const PROPERTY_CONFIGURATION: u32 = 0x14;
const PROPERTY_STATUS: u32 = 0x1c;

/// The queue depth, contiguous queues, 15 s to become ready, and the NVM command set.
const CAPABILITIES: u64 = (QUEUE_DEPTH_MAX as u64 - 1) | 1 << 16 | 30 << 24 | 1 << 37;
const CONFIGURATION_ENABLE: u32 = 1;
const CONFIGURATION_SHUTDOWN: u32 = 0b11 << 14;
const STATUS_SHUTDOWN_COMPLETE: u32 = 0b10 << 2;

/// Arbitration, power management, temperature threshold, error recovery and write atomicity. The specification demands
/// these features, and they have no effect here.
const INERT_FEATURES: [u8; 5] = [0x01, 0x02, 0x04, 0x05, 0x0a];
const FEATURE_WRITE_CACHE: u8 = 0x06;
const FEATURE_QUEUES: u8 = 0x07;
const FEATURE_EVENTS: u8 = 0x0b;
const FEATURE_KEEP_ALIVE: u8 = 0x0f;
const FEATURE_HOST_ID: u8 = 0x81;

/// The numbers of submission and completion queues, each less one.
const QUEUE_COUNTS: u32 = (IO_QUEUES_MAX as u32 - 1) * 0x1_0001;
const NOT_ABORTED: u64 = 1;

/// The values that the host has set.
#[derive(Default)]
pub(super) struct Settings {
    configuration: u32,
    inert_features: [u32; INERT_FEATURES.len()],
}

impl Settings {
    pub(super) fn is_ready(&self) -> bool {
        self.configuration & (CONFIGURATION_ENABLE | CONFIGURATION_SHUTDOWN) == CONFIGURATION_ENABLE
    }

    fn status(&self) -> u32 {
        match self.configuration & CONFIGURATION_SHUTDOWN {
            0 => self.configuration & CONFIGURATION_ENABLE,
            _ => self.configuration & CONFIGURATION_ENABLE | STATUS_SHUTDOWN_COMPLETE,
        }
    }

    fn inert_feature(&mut self, feature: u8) -> Result<&mut u32, Status> {
        let index = INERT_FEATURES.iter().position(|it| *it == feature);
        Ok(&mut self.inert_features[index.ok_or(Status::INVALID_FIELD)?])
    }
}

/// The outcome of a valid admin command.
enum Response {
    Value(u64),
    Data(Vec<u8>),
    /// The command stays outstanding.
    Deferred(Option<ControllerEvent>),
}

impl Controller {
    pub(super) fn handle_admin(&mut self, command: &Command) -> Option<ControllerEvent> {
        match self.execute_admin(command) {
            Ok(Response::Value(value)) => self.admin.complete(command.id(), Status::SUCCESS, value),
            Ok(Response::Data(data)) => self.admin.complete_with_data(command.id(), vec![data.into()]),
            Ok(Response::Deferred(event)) => return event,
            Err(status) => self.admin.complete(command.id(), status, 0),
        }
        (!self.settings.is_ready() && self.io.has_queues()).then_some(ControllerEvent::Disabled)
    }

    fn execute_admin(&mut self, command: &Command) -> Result<Response, Status> {
        if command.fuse() != Fuse::None {
            return Err(Status::INVALID_FIELD);
        }
        if let Some(kind) = command.fabrics_type() {
            return self.execute_fabrics(kind, command).map(Response::Value);
        }
        match command.opcode() {
            admin::KEEP_ALIVE => Ok(Response::Value(0)),
            _ if !self.settings.is_ready() => Err(Status::SEQUENCE_ERROR),
            admin::IDENTIFY => identify(command, &self.subsystem, self.id).map(Response::Data),
            admin::GET_LOG_PAGE => self.log_page(command).map(Response::Data),
            admin::SET_FEATURES => self.set_feature(command),
            admin::GET_FEATURES => self.get_feature(command),
            // A write that has reached a device can't be taken back.
            admin::ABORT => Ok(Response::Value(NOT_ABORTED)),
            admin::ASYNC_EVENT => {
                let challenge = self.events.post(command.id())?;
                Ok(Response::Deferred(challenge.map(ControllerEvent::Responded)))
            }
            _ => Err(Status::INVALID_OPCODE),
        }
    }

    fn execute_fabrics(&mut self, kind: u8, command: &Command) -> Result<u64, Status> {
        let is_wide = command.dword(10) & 1 != 0;
        match (kind, command.dword(11), is_wide) {
            (fabrics::PROPERTY_GET, PROPERTY_CAPABILITIES, true) => Ok(CAPABILITIES),
            (fabrics::PROPERTY_GET, PROPERTY_VERSION, false) => Ok(VERSION.into()),
            (fabrics::PROPERTY_GET, PROPERTY_CONFIGURATION, false) => Ok(self.settings.configuration.into()),
            (fabrics::PROPERTY_GET, PROPERTY_STATUS, false) => Ok(self.settings.status().into()),
            (fabrics::PROPERTY_SET, PROPERTY_CONFIGURATION, false) => {
                self.settings.configuration = command.dword(12);
                Ok(0)
            }
            (fabrics::PROPERTY_GET | fabrics::PROPERTY_SET, ..) => Err(Status::INVALID_FIELD),
            (fabrics::CONNECT, ..) => Err(Status::SEQUENCE_ERROR),
            _ => Err(Status::INVALID_OPCODE),
        }
    }

    fn set_feature(&mut self, command: &Command) -> Result<Response, Status> {
        let value = command.dword(11);
        match command.dword(10) as u8 {
            _ if command.dword(10) >> 31 != 0 => return Err(Status::NOT_SAVEABLE),
            FEATURE_QUEUES if value & 0xffff == 0xffff || value >> 16 == 0xffff => return Err(Status::INVALID_FIELD),
            FEATURE_QUEUES => return Ok(Response::Value(QUEUE_COUNTS.into())),
            FEATURE_EVENTS => self.events.enabled = value,
            FEATURE_KEEP_ALIVE => self.keep_alive = Duration::from_millis(value.into()),
            FEATURE_HOST_ID => return Err(Status::SEQUENCE_ERROR),
            feature => *self.settings.inert_feature(feature)? = value,
        }
        Ok(Response::Value(0))
    }

    fn get_feature(&mut self, command: &Command) -> Result<Response, Status> {
        let value = match command.dword(10) as u8 {
            FEATURE_WRITE_CACHE => 0,
            FEATURE_QUEUES => QUEUE_COUNTS,
            FEATURE_EVENTS => self.events.enabled,
            FEATURE_KEEP_ALIVE => self.keep_alive.as_millis() as u32,
            FEATURE_HOST_ID => {
                command.check_buffer(self.host_id.len())?;
                return Ok(Response::Data(self.host_id.to_vec()));
            }
            feature => *self.settings.inert_feature(feature)?,
        };
        Ok(Response::Value(value.into()))
    }

    fn log_page(&mut self, command: &Command) -> Result<Vec<u8>, Status> {
        let length = 4 * (command.entry.u32_at(42) as usize + 1);
        let offset = command.entry.u64_at(48) as usize;
        command.check_buffer(length)?;
        if length > self.subsystem.transfer_bytes_max() || !offset.is_multiple_of(4) {
            return Err(Status::INVALID_FIELD);
        }
        let mut page = match (&self.subsystem, command.dword(10) as u8) {
            (Subsystem::Discovery(entries), logs::DISCOVERY) => logs::discovery(entries, offset, length),
            (Subsystem::Discovery(_), _) => return Err(Status::INVALID_FIELD),
            (Subsystem::Volume { .. }, _) => self.volume_log(command)?.get(offset..).unwrap_or_default().to_vec(),
        };
        page.resize(length, 0);
        Ok(page)
    }

    fn volume_log(&mut self, command: &Command) -> Result<Vec<u8>, Status> {
        let lists_namespaces = command.dword(10) & 1 << 8 == 0;
        Ok(match command.dword(10) as u8 {
            logs::HEALTH if matches!(command.namespace(), 0 | NAMESPACE | ALL_NAMESPACES) => {
                logs::health(&self.io.usage)
            }
            logs::HEALTH => return Err(Status::INVALID_NAMESPACE),
            logs::FIRMWARE_SLOTS => logs::firmware_slots(),
            logs::CHANGED_NAMESPACES if std::mem::take(&mut self.events.has_grown) => NAMESPACE.to_le_bytes().to_vec(),
            logs::ERRORS | logs::CHANGED_NAMESPACES => Vec::new(),
            logs::EFFECTS => logs::effects(),
            logs::ANA => logs::ana(self.events.is_optimized, self.events.ana_changes, lists_namespaces),
            _ => return Err(Status::INVALID_FIELD),
        })
    }
}
