//! A container's resource limits and devices.

use super::{HostConfig, default_if_empty};
use crate::json::FromModel;
use skep_api_types::host_config::{DeviceMapping, DeviceRequest, ThrottleDevice};
use skep_model::container::{
    BlockIoRateKind, DeviceIoRateLimit, DeviceMapping as ModelDevice, DeviceRequest as ModelRequest, Resources,
};
use skep_model::stored::UnknownFields;
use skep_model::{Error, Result};

/// The least memory a container can be limited to.
const MEMORY_MIN: i64 = 6 << 20;

impl HostConfig {
    /// Extracts the resource limits, which `update` can change.
    ///
    /// # Errors
    /// A limit is out of range. The messages match Docker's. The engine checks the memory limits against each other,
    /// because an update may give only some of them.
    pub(crate) fn to_resource_limits(&self) -> Result<Resources> {
        let invalid = |why: &str| Err(Error::invalid(why));
        if self.memory != 0 && self.memory < MEMORY_MIN {
            return invalid("Minimum memory limit allowed is 6MB");
        }
        if self.nano_cpus < 0 {
            return invalid("invalid CPUs: NanoCPUs cannot be negative");
        }
        if self.nano_cpus > 0 && (self.cpu_period > 0 || self.cpu_quota > 0) {
            return invalid("Conflicting options: Nano CPUs and CPU Period or Quota cannot both be set.");
        }
        if self.cpu_period != 0 && !(1000..=1_000_000).contains(&self.cpu_period) {
            return invalid("CPU cfs period can not be less than 1ms (i.e. 1000) or larger than 1s (i.e. 1000000)");
        }
        if self.cpu_quota > 0 && self.cpu_quota < 1000 {
            return invalid("CPU cfs quota can not be less than 1ms (i.e. 1000)");
        }
        if self.blkio_weight != 0 && !(10..=1000).contains(&self.blkio_weight) {
            return invalid("Range of blkio weight is from 10 to 1000");
        }
        if self.memory_reservation < 0 || self.cpu_shares < 0 {
            return invalid("invalid value: MemoryReservation and CpuShares cannot be negative");
        }
        Ok(Resources {
            device_rates: self.device_rate_limits(),
            memory_swappiness: parse_swappiness(self.memory_swappiness)?,
            memory_bytes: self.memory,
            memory_swap_bytes: self.memory_swap,
            memory_reservation_bytes: self.memory_reservation,
            nano_cpus: self.nano_cpus,
            cpu_shares: self.cpu_shares,
            cpu_period_us: self.cpu_period,
            cpu_quota_us: self.cpu_quota,
            cpuset_cpus: self.cpuset_cpus.clone(),
            cpuset_mems: self.cpuset_mems.clone(),
            pids_limit: self.pids_limit.unwrap_or_default(),
            oom_kill_disable: self.oom_kill_disable.unwrap_or_default(),
            blkio_weight: self.blkio_weight,
            unknown: UnknownFields::NONE,
        })
    }

    fn device_rate_limits(&self) -> Vec<DeviceIoRateLimit> {
        let rates = [
            (BlockIoRateKind::ReadBytes, &self.blkio_device_read_bps),
            (BlockIoRateKind::WriteBytes, &self.blkio_device_write_bps),
            (BlockIoRateKind::ReadOperations, &self.blkio_device_read_iops),
            (BlockIoRateKind::WriteOperations, &self.blkio_device_write_iops),
        ];
        let of = |(kind, list): (BlockIoRateKind, &Option<Vec<ThrottleDevice>>)| {
            let list = list.clone().unwrap_or_default().into_iter();
            list.map(move |limit| DeviceIoRateLimit {
                kind,
                path: limit.path,
                rate: limit.rate,
                unknown: UnknownFields::NONE,
            })
        };
        rates.into_iter().flat_map(of).collect()
    }
}

/// Returns `None` for the default, which is -1 or no value.
pub(crate) fn parse_swappiness(value: Option<i64>) -> Result<Option<u8>> {
    let Some(value) = value.filter(|value| *value != -1) else { return Ok(None) };
    match u8::try_from(value) {
        Ok(percent @ 0..=100) => Ok(Some(percent)),
        _ => Err(Error::invalid(format!("Invalid value: {value}, valid memory swappiness range is 0-100"))),
    }
}

/// Returns the device rate limits of the given kind.
pub(crate) fn rate_limits_of_kind(rates: &[DeviceIoRateLimit], kind: BlockIoRateKind) -> Vec<ThrottleDevice> {
    let of_kind = rates.iter().filter(|limit| limit.kind == kind);
    of_kind.map(|limit| ThrottleDevice { path: limit.path.clone(), rate: limit.rate }).collect()
}

pub(super) fn device_request_to_model(request: DeviceRequest) -> ModelRequest {
    ModelRequest {
        driver: request.driver,
        count: request.count,
        device_ids: request.device_ids.unwrap_or_default(),
        capabilities: request.capabilities.unwrap_or_default(),
        options: request.options,
        unknown: UnknownFields::NONE,
    }
}

impl FromModel for DeviceRequest {
    type Model = ModelRequest;

    fn from_model(request: &ModelRequest) -> Self {
        Self {
            driver: request.driver.clone(),
            count: request.count,
            device_ids: Some(request.device_ids.clone()),
            capabilities: Some(request.capabilities.clone()),
            options: request.options.clone(),
        }
    }
}

pub(super) fn device_to_model(device: DeviceMapping) -> ModelDevice {
    let path_in_container = default_if_empty(&device.path_in_container, &device.path_on_host);
    ModelDevice {
        path_in_container,
        path_on_host: device.path_on_host,
        cgroup_permissions: default_if_empty(&device.cgroup_permissions, "rwm"),
        unknown: UnknownFields::NONE,
    }
}

impl FromModel for DeviceMapping {
    type Model = ModelDevice;

    fn from_model(device: &ModelDevice) -> Self {
        Self {
            path_on_host: device.path_on_host.clone(),
            path_in_container: device.path_in_container.clone(),
            cgroup_permissions: device.cgroup_permissions.clone(),
        }
    }
}
