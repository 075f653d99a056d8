//! Node allocatable: system and kube reservations, and eviction thresholds.
//!
//! The settings and defaults are the kubelet's, except for the default disk threshold.
//!
//! Upstream: `pkg/kubelet/cm/node_container_manager_linux.go` and `pkg/kubelet/eviction`.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use apimachinery::quantity::Quantity;

use crate::cm::cpu_manager::CpuSet;
use crate::host::cgroup::CgroupLimits;
use crate::host::machine_info::MachineInfo;
use crate::pod::eviction::EvictionSignal;
use crate::pod::resources::cpu_shares;

/// The eviction signals by their configuration names.
pub(crate) const SIGNALS: [(&str, EvictionSignal); 6] = [
    ("memory.available", EvictionSignal::Memory),
    ("nodefs.available", EvictionSignal::Disk),
    ("nodefs.inodesFree", EvictionSignal::Inodes),
    ("imagefs.available", EvictionSignal::ImageDisk),
    ("imagefs.inodesFree", EvictionSignal::ImageInodes),
    ("pid.available", EvictionSignal::Pids),
];

/// The resources that can be reserved, in the order of `NodeAllocatableConfig::reserved`.
const RESERVABLE_RESOURCES: [&str; 4] = ["cpu", "memory", "ephemeral-storage", "pid"];

/// Upstream's default memory threshold, which would keep the pods out of two fifths of a host with 256 MiB.
const MAX_DEFAULT_MEMORY_THRESHOLD_BYTES: i64 = 100 << 20;
const DEFAULT_MEMORY_THRESHOLD_PERCENT: f64 = 10.0;

/// Caps the default disk threshold. Upstream's 10% is excessive on a large disk.
const MAX_DEFAULT_DISK_THRESHOLD_BYTES: i64 = 5 << 30;
const DEFAULT_DISK_THRESHOLD_PERCENT: f64 = 10.0;

/// The default threshold for inodes (as upstream) and PIDs (upstream has none).
const DEFAULT_THRESHOLD_PERCENT: f64 = 5.0;

/// An eviction threshold: the minimum that must stay available.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Threshold {
    Amount(i64),
    /// A percentage of the capacity.
    Percent(f64),
}

impl Threshold {
    fn parse(text: &str) -> Option<Self> {
        let Some(percent) = text.strip_suffix('%') else {
            return Quantity::parse(text)
                .ok()
                .map(|q| Self::Amount(q.value()))
                .filter(|l| l.resolve(0) >= 0);
        };

        let percent = percent.parse().ok().filter(|p| (0.0..=100.0).contains(p))?;

        // As upstream, 100% disables the threshold.
        Some(Self::Percent(if percent < 100.0 { percent } else { 0.0 }))
    }

    fn resolve(self, capacity: i64) -> i64 {
        match self {
            Self::Amount(amount) => amount,
            Self::Percent(percent) => (capacity as f64 * percent / 100.0) as i64,
        }
    }
}

/// The unparsed reservation and eviction settings. Each field has the name of its config key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AllocatableSettings<'a> {
    pub(crate) system_reserved: &'a BTreeMap<String, String>,
    pub(crate) kube_reserved: &'a BTreeMap<String, String>,
    pub(crate) reserved_cpus: &'a CpuSet,
    pub(crate) eviction_hard: &'a BTreeMap<String, String>,
    pub(crate) eviction_soft: &'a BTreeMap<String, String>,
    pub(crate) eviction_soft_grace_period_s: &'a BTreeMap<String, u32>,
    pub(crate) eviction_max_pod_grace_period_s: u32,
    pub(crate) eviction_pressure_transition_period_s: u32,
}

/// The resource reservations and eviction thresholds of a node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeAllocatableConfig {
    /// The reserved millicores, memory bytes, disk bytes and PIDs.
    reserved: [i64; 4],
    /// The hard eviction thresholds.
    hard: BTreeMap<EvictionSignal, Threshold>,
    /// The soft eviction thresholds, with their grace periods.
    soft: BTreeMap<EvictionSignal, (Threshold, Duration)>,
    /// The maximum pod grace period for soft evictions. 0 uses the pod's own.
    max_pod_grace_seconds: i64,
    /// How long a pressure condition persists after the pressure has ended.
    transition_period: Duration,
}

/// An eviction threshold that has been met.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ThresholdMet {
    /// The signal that crossed its threshold.
    pub signal: EvictionSignal,
    /// The available amount.
    pub available: i64,
    /// The threshold amount.
    pub threshold: i64,
    /// The grace period for the evicted pod. `None` uses the pod's own.
    pub grace_seconds: Option<i64>,
}

/// Parses a map from signal name to threshold. `setting` names the config key in errors.
fn parse_thresholds(
    setting: &str,
    thresholds: &BTreeMap<String, String>,
) -> anyhow::Result<BTreeMap<EvictionSignal, Threshold>> {
    let parse_entry = |(name, text): (&String, &String)| {
        let entry = SIGNALS.iter().find(|(entry, _)| entry == name);
        let (_, signal) = entry.with_context(|| {
            format!(
                "{setting}: {name:?} is not one of {}",
                SIGNALS.map(|(name, _)| name).join(", ")
            )
        })?;
        let threshold = Threshold::parse(text);

        Ok((
            *signal,
            threshold.with_context(|| {
                format!("{setting}: {name}: {text:?} is neither a quantity nor a percentage")
            })?,
        ))
    };

    thresholds.iter().map(parse_entry).collect()
}

impl NodeAllocatableConfig {
    /// Parses the reservation and eviction settings.
    ///
    /// # Errors
    /// If a setting is invalid. The message names it.
    pub(crate) fn parse(config: AllocatableSettings<'_>) -> anyhow::Result<Self> {
        let mut reserved = [0_i64; 4];
        for (key, reservations) in
            [("system_reserved", config.system_reserved), ("kube_reserved", config.kube_reserved)]
        {
            for (name, text) in reservations {
                let Some(index) = RESERVABLE_RESOURCES.iter().position(|resource| resource == name)
                else {
                    bail!("{key}: {name:?} is not one of {}", RESERVABLE_RESOURCES.join(", "));
                };

                let amount = Quantity::parse(text).ok().filter(|amount| *amount >= Quantity::ZERO);
                let amount = amount
                    .with_context(|| format!("{key}: {name}: {text:?} is not a valid quantity"))?;
                let amount = if index == 0 { amount.milli_value() } else { amount.value() };
                reserved[index] = reserved[index].saturating_add(amount);
            }
        }

        let cpus = i64::try_from(config.reserved_cpus.len()).unwrap_or(i64::MAX);
        if cpus > 0 {
            // As upstream, `reserved_cpus` overrides the reserved CPU quantity.
            reserved[0] = cpus * 1000;
        }

        let grace_periods = config.eviction_soft_grace_period_s;
        let mut soft = BTreeMap::new();
        for (signal, threshold) in parse_thresholds("eviction_soft", config.eviction_soft)? {
            let name = SIGNALS
                .iter()
                .find(|(_, candidate)| *candidate == signal)
                .map_or("", |(name, _)| name);

            let grace_seconds = grace_periods.get(name);
            let grace_seconds = grace_seconds.with_context(|| {
                format!("eviction_soft_grace_period_s: a grace period is required for {name}")
            })?;
            soft.insert(signal, (threshold, Duration::from_secs((*grace_seconds).into())));
        }

        if let Some(name) =
            grace_periods.keys().find(|name| !config.eviction_soft.contains_key(*name))
        {
            bail!("eviction_soft_grace_period_s: {name:?} has no threshold in eviction_soft");
        }

        Ok(Self {
            reserved,
            hard: parse_thresholds("eviction_hard", config.eviction_hard)?,
            soft,
            max_pod_grace_seconds: config.eviction_max_pod_grace_period_s.into(),
            transition_period: Duration::from_secs(
                config.eviction_pressure_transition_period_s.into(),
            ),
        })
    }

    /// Returns the configured or default hard threshold of a signal.
    fn hard_threshold(&self, signal: EvictionSignal, capacity: i64) -> i64 {
        if let Some(threshold) = self.hard.get(&signal) {
            return threshold.resolve(capacity);
        }

        match signal {
            EvictionSignal::Memory => Threshold::Percent(DEFAULT_MEMORY_THRESHOLD_PERCENT)
                .resolve(capacity)
                .min(MAX_DEFAULT_MEMORY_THRESHOLD_BYTES),
            EvictionSignal::Disk => Threshold::Percent(DEFAULT_DISK_THRESHOLD_PERCENT)
                .resolve(capacity)
                .min(MAX_DEFAULT_DISK_THRESHOLD_BYTES),
            EvictionSignal::ImageDisk => self.hard_threshold(EvictionSignal::Disk, capacity),
            EvictionSignal::ImageInodes => self.hard_threshold(EvictionSignal::Inodes, capacity),
            EvictionSignal::Inodes | EvictionSignal::Pids => {
                Threshold::Percent(DEFAULT_THRESHOLD_PERCENT).resolve(capacity)
            }
        }
    }

    /// Returns whether a file system is below the hard or soft threshold of its `bytes` signal or
    /// its `inodes` signal.
    pub(crate) fn is_disk_low(
        &self,
        disk: &MachineInfo,
        bytes: EvictionSignal,
        inodes: EvictionSignal,
    ) -> bool {
        let is_low = |signal, available: i64, capacity: i64| {
            let soft = self.soft.get(&signal).map_or(0, |(soft, _)| soft.resolve(capacity));
            capacity > 0 && available < self.hard_threshold(signal, capacity).max(soft)
        };
        is_low(bytes, disk.disk_free_bytes, disk.disk_bytes)
            || is_low(inodes, disk.inodes_free, disk.inodes)
    }

    /// Returns the allocatable millicores, memory bytes and disk bytes.
    #[must_use]
    pub fn allocatable(&self, machine: &MachineInfo) -> [i64; 3] {
        let MachineInfo { cpus, memory_bytes, disk_bytes, .. } = *machine;
        let reserved_memory_bytes = self.reserved_memory(memory_bytes);

        // Memory reserved for huge pages is not available as regular memory.
        let huge_page_bytes: i64 = machine.huge_pages.values().sum();
        let reserved_disk_bytes =
            self.reserved[2].saturating_add(self.hard_threshold(EvictionSignal::Disk, disk_bytes));
        [
            cpus * 1000 - self.reserved[0],
            memory_bytes - huge_page_bytes - reserved_memory_bytes,
            disk_bytes - reserved_disk_bytes,
        ]
        .map(|remaining| remaining.max(0))
    }

    /// Returns the bytes of memory that are not allocatable.
    #[must_use]
    pub fn reserved_memory(&self, capacity: i64) -> i64 {
        self.reserved[1].saturating_add(self.hard_threshold(EvictionSignal::Memory, capacity))
    }

    /// Returns the limits of the root pod cgroup. They exclude the eviction thresholds, so that
    /// eviction starts before the kernel enforces the limit.
    ///
    /// # Errors
    /// If a reservation exceeds the capacity.
    pub fn cgroup_limits(&self, machine: &MachineInfo) -> anyhow::Result<CgroupLimits> {
        let capacity =
            [machine.cpus * 1000, machine.memory_bytes, machine.disk_bytes, machine.pids];
        for (index, name) in RESERVABLE_RESOURCES.iter().enumerate() {
            let capacity = capacity[index];
            let reserved = self.reserved[index];
            ensure!(
                reserved <= capacity,
                "{reserved} of {name} are reserved, but the host has only {capacity}"
            );
        }

        // Always set the limits, because the cgroup keeps the values from an earlier configuration.
        let remaining = |index: usize| {
            Some(capacity[index] - self.reserved[index]).filter(|remaining| *remaining > 0)
        };

        Ok(CgroupLimits {
            cpu_shares: Some(cpu_shares(capacity[0] - self.reserved[0])),
            memory_bytes: remaining(1),
            pids: remaining(3),
            ..CgroupLimits::default()
        })
    }
}

/// Tracks eviction signals over time. All times are monotonic.
#[derive(Clone, Debug, Default)]
pub(crate) struct PressureTracker {
    /// When each soft threshold was first met.
    soft_met_since: BTreeMap<EvictionSignal, Duration>,
    /// When each signal was last under pressure.
    last_observed: BTreeMap<EvictionSignal, Duration>,
}

impl PressureTracker {
    /// Records an observation and returns the thresholds that call for eviction. `images` describes
    /// the image file system.
    pub(crate) fn observe(
        &mut self,
        allocatable_config: &NodeAllocatableConfig,
        machine: &MachineInfo,
        images: &MachineInfo,
        now: Duration,
    ) -> Vec<ThresholdMet> {
        let mut thresholds_met = Vec::new();
        for (_, signal) in SIGNALS {
            let (available, capacity) = match signal {
                EvictionSignal::Memory => (machine.available_bytes, machine.memory_bytes),
                EvictionSignal::Disk => (machine.disk_free_bytes, machine.disk_bytes),
                EvictionSignal::Inodes => (machine.inodes_free, machine.inodes),
                EvictionSignal::ImageDisk => (images.disk_free_bytes, images.disk_bytes),
                EvictionSignal::ImageInodes => (images.inodes_free, images.inodes),
                EvictionSignal::Pids => (machine.pids_free, machine.pids),
            };

            // Track since when the soft threshold has been met without interruption.
            let threshold = allocatable_config.hard_threshold(signal, capacity);
            let soft = allocatable_config
                .soft
                .get(&signal)
                .map(|(threshold, grace)| (threshold.resolve(capacity), *grace));

            let soft = soft.filter(|(threshold, _)| capacity > 0 && available < *threshold);
            let since = soft.map(|_| *self.soft_met_since.entry(signal).or_insert(now));
            if since.is_none() {
                self.soft_met_since.remove(&signal);
            }

            // If both file systems are the same, treat it as `nodefs`, so that volumes count
            // against their pods.
            let same_file_system =
                (images.disk_bytes, images.inodes) == (machine.disk_bytes, machine.inodes);
            let signal = if signal == EvictionSignal::ImageDisk && same_file_system {
                EvictionSignal::Disk
            } else {
                signal
            };

            // Set the node condition without waiting for the grace period, so that no more pods are
            // scheduled.
            self.last_observed.extend(soft.map(|_| (signal, now)));
            // A hard threshold evicts at once, and a soft one after its grace period.
            if capacity > 0 && available < threshold {
                thresholds_met.push(ThresholdMet {
                    signal,
                    available,
                    threshold,
                    grace_seconds: Some(1),
                });
            } else if let (Some((threshold, grace)), Some(since)) = (soft, since)
                && now.saturating_sub(since) >= grace
            {
                let grace_seconds =
                    Some(allocatable_config.max_pod_grace_seconds).filter(|max| *max > 0);
                thresholds_met.push(ThresholdMet { signal, available, threshold, grace_seconds });
            }
        }

        self.last_observed.extend(thresholds_met.iter().map(|met| (met.signal, now)));
        self.last_observed
            .retain(|_, last| now.saturating_sub(*last) <= allocatable_config.transition_period);
        thresholds_met
    }

    /// Returns the signals for which the node reports pressure.
    #[must_use]
    pub(crate) fn active_signals(&self) -> Vec<EvictionSignal> {
        self.last_observed.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    fn thresholds(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect()
    }

    fn machine() -> MachineInfo {
        MachineInfo {
            cpus: 4,
            memory_bytes: 8 << 30,
            available_bytes: 4 << 30,
            disk_bytes: 100 << 30,
            disk_free_bytes: 50 << 30,
            pids: 1000,
            pids_free: 900,
            ..MachineInfo::default()
        }
    }

    #[test]
    fn reservations_reduce_allocatable() {
        let mut config = Config {
            system_reserved: thresholds(&[("cpu", "500m"), ("memory", "1Gi"), ("pid", "100")]),
            kube_reserved: thresholds(&[("memory", "1Gi"), ("ephemeral-storage", "5Gi")]),
            eviction_hard: thresholds(&[("memory.available", "25%")]),
            ..Config::default()
        };

        let allocatable_config = config.allocatable_config().unwrap();
        assert_eq!(allocatable_config.allocatable(&machine()), [3500, 4 << 30, 90 << 30]);

        let limits = allocatable_config.cgroup_limits(&machine()).unwrap();
        assert_eq!((limits.memory_bytes, limits.pids), (Some(6 << 30), Some(900)));
        config.reserved_cpus.0.insert(0);

        assert_eq!(config.allocatable_config().unwrap().allocatable(&machine())[0], 3000);

        assert_eq!(
            NodeAllocatableConfig::default().cgroup_limits(&machine()).unwrap().memory_bytes,
            Some(8 << 30)
        );

        config.kube_reserved = thresholds(&[("memory", "8Gi")]);
        let error_text =
            config.allocatable_config().unwrap().cgroup_limits(&machine()).unwrap_err().to_string();
        assert!(error_text.contains("9663676416 of memory are reserved"), "{error_text}");
    }

    #[test]
    fn soft_threshold_honors_grace_and_transition_periods() {
        let config = Config {
            eviction_soft: thresholds(&[("memory.available", "1Gi")]),
            eviction_soft_grace_period_s: [("memory.available".to_owned(), 60)].into(),
            eviction_pressure_transition_period_s: 300,
            ..Config::default()
        };

        let allocatable_config = config.allocatable_config().unwrap();
        let mut pressure = PressureTracker::default();
        let mut observe_at = |second: u64, available_bytes: i64| {
            let machine = MachineInfo { available_bytes, ..machine() };
            let thresholds_met = pressure.observe(
                &allocatable_config,
                &machine,
                &machine,
                Duration::from_secs(second),
            );

            let grace_periods: Vec<Option<i64>> =
                thresholds_met.iter().map(|met| met.grace_seconds).collect();
            (grace_periods, pressure.active_signals().len())
        };

        assert_eq!(observe_at(0, 500 << 20), (vec![], 1));
        assert_eq!(observe_at(50, 2 << 30), (vec![], 1));
        assert_eq!(
            observe_at(70, 500 << 20),
            (vec![], 1),
            "recovery should restart the grace period"
        );

        assert_eq!(observe_at(130, 500 << 20), (vec![None], 1));
        assert_eq!(observe_at(131, 5 << 20), (vec![Some(1)], 1), "the hard threshold");
        assert_eq!(observe_at(431, 2 << 30), (vec![], 1));
        assert_eq!(observe_at(432, 2 << 30), (vec![], 0));
    }

    #[test]
    fn invalid_settings_are_named_in_errors() {
        let error_text = |config: Config| config.allocatable_config().unwrap_err().to_string();
        let hard =
            |name, text| Config { eviction_hard: thresholds(&[(name, text)]), ..Config::default() };

        assert!(
            error_text(hard("memory.free", "1"))
                .contains("\"memory.free\" is not one of memory.available")
        );

        assert!(error_text(hard("memory.available", "101%")).contains("neither a quantity"));
        assert!(error_text(hard("memory.available", "-5Mi")).contains("neither a quantity"));

        let soft = thresholds(&[("pid.available", "9")]);
        let soft = error_text(Config { eviction_soft: soft, ..Config::default() });
        assert_eq!(
            soft,
            "eviction_soft_grace_period_s: a grace period is required for pid.available"
        );

        let reserved = thresholds(&[("memory", "lots")]);
        let reserved = error_text(Config { system_reserved: reserved, ..Config::default() });
        assert_eq!(reserved, "system_reserved: memory: \"lots\" is not a valid quantity");
    }

    #[test]
    fn imagefs_has_separate_thresholds() {
        let config = Config {
            eviction_hard: thresholds(&[("imagefs.available", "60%")]),
            ..Config::default()
        };
        let allocatable_config = config.allocatable_config().unwrap();

        let pressure_for = |disk_bytes: i64| {
            let mut pressure = PressureTracker::default();
            let images = MachineInfo { disk_bytes, ..machine() };
            pressure.observe(&allocatable_config, &machine(), &images, Duration::ZERO);
            pressure.active_signals()
        };
        assert!(pressure_for(60 << 30).is_empty());
        assert_eq!(pressure_for(200 << 30), [EvictionSignal::ImageDisk]);

        assert_eq!(
            pressure_for(100 << 30),
            [EvictionSignal::Disk],
            "a shared file system should count as nodefs"
        );
    }
}
