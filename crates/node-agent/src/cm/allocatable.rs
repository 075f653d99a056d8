//! What of the machine is kept from pods: for its own programs, and so that it never runs out of anything.
//!
//! The settings are those of the kubelet's configuration; what is not set there has its defaults, but for the disk.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use apimachinery::quantity::Quantity;

use crate::config::Config;
use crate::host::cgroup::Limits;
use crate::host::machine_info::Machine;
use crate::pod::eviction::Short;
use crate::pod::resources::cpu_shares;

/// What runs out, by the names that thresholds have.
const SIGNALS: [(&str, Short); 6] = [
    ("memory.available", Short::Memory),
    ("nodefs.available", Short::Disk),
    ("nodefs.inodesFree", Short::Inodes),
    ("imagefs.available", Short::ImageDisk),
    ("imagefs.inodesFree", Short::ImageInodes),
    ("pid.available", Short::Pids),
];
/// What can be reserved, in the order of `kept`.
const RESERVED: [&str; 4] = ["cpu", "memory", "ephemeral-storage", "pid"];
const MEMORY_BYTES: i64 = 100 << 20;
/// Upstream keeps a tenth of the disk free; of a large disk that is far more than a machine needs.
const DISK_BYTES_MAX: i64 = 5 << 30;
const DISK_PERCENT: f64 = 10.0;
/// Upstream's part of files, and ours of processes.
const OTHERS_PERCENT: f64 = 5.0;

/// The least there may be of something.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Least {
    Amount(i64),
    /// Of all there is.
    Percent(f64),
}

impl Least {
    fn parse(text: &str) -> Option<Self> {
        let Some(percent) = text.strip_suffix('%') else {
            return Quantity::parse(text)
                .ok()
                .map(|q| Self::Amount(q.value()))
                .filter(|l| l.of(0) >= 0);
        };
        let percent = percent.parse().ok().filter(|p| (0.0..=100.0).contains(p))?;
        // As upstream has it, all is as good as nothing.
        Some(Self::Percent(if percent < 100.0 { percent } else { 0.0 }))
    }

    fn of(self, all: i64) -> i64 {
        match self {
            Self::Amount(amount) => amount,
            Self::Percent(percent) => (all as f64 * percent / 100.0) as i64,
        }
    }
}

/// What is kept from pods.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Reserve {
    /// For the machine's own programs: thousandths of processors, bytes of memory and of disk, processes.
    kept: [i64; 4],
    /// From when on pods go at once.
    hard: BTreeMap<Short, Least>,
    /// From when on they go if it lasts so long.
    soft: BTreeMap<Short, (Least, Duration)>,
    /// How long pods get to end that go for a soft threshold; 0 for what they ask for.
    grace_max_s: i64,
    /// How long a node that ran short is said to.
    transition: Duration,
}

/// What a node has too little of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lack {
    /// Of what.
    pub short: Short,
    /// How much there is.
    pub available: i64,
    /// How much there should be.
    pub least: i64,
    /// How long the pod gets that must go for it; none for as long as it asks for.
    pub grace_s: Option<i64>,
}

fn thresholds(
    key: &str,
    texts: &BTreeMap<String, String>,
) -> anyhow::Result<BTreeMap<Short, Least>> {
    let one = |(name, text): (&String, &String)| {
        let known = SIGNALS.iter().find(|(known, _)| known == name);
        let (_, short) = known.with_context(|| {
            format!("{key}: {name:?} is none of {}", SIGNALS.map(|(name, _)| name).join(", "))
        })?;
        let least = Least::parse(text);
        Ok((
            *short,
            least.with_context(|| {
                format!("{key}: {name}: {text:?} is neither an amount nor a percentage")
            })?,
        ))
    };
    texts.iter().map(one).collect()
}

impl Reserve {
    /// Reads the settings.
    ///
    /// # Errors
    /// Which of them cannot be used, and why.
    pub fn of(config: &Config) -> anyhow::Result<Self> {
        let mut kept = [0_i64; 4];
        for (key, list) in
            [("system_reserved", &config.system_reserved), ("kube_reserved", &config.kube_reserved)]
        {
            for (name, text) in list {
                let Some(at) = RESERVED.iter().position(|known| known == name) else {
                    bail!("{key}: {name:?} is none of {}", RESERVED.join(", "));
                };
                let amount = Quantity::parse(text).ok().filter(|amount| *amount >= Quantity::ZERO);
                let amount =
                    amount.with_context(|| format!("{key}: {name}: {text:?} is no amount"))?;
                let amount = if at == 0 { amount.milli_value() } else { amount.value() };
                kept[at] = kept[at].saturating_add(amount);
            }
        }
        let cpus = i64::try_from(config.reserved()?.len()).unwrap_or(i64::MAX);
        if cpus > 0 {
            // As upstream has it: the processors that are named count, and not how many were asked for.
            kept[0] = cpus * 1000;
        }
        let graces = &config.eviction_soft_grace_period_s;
        let mut soft = BTreeMap::new();
        for (short, least) in thresholds("eviction_soft", &config.eviction_soft)? {
            let name = SIGNALS.iter().find(|(_, of)| *of == short).map_or("", |(name, _)| name);
            let grace_s = graces.get(name);
            let grace_s = grace_s
                .with_context(|| format!("eviction_soft_grace_period_s: none for {name}"))?;
            soft.insert(short, (least, Duration::from_secs((*grace_s).into())));
        }
        if let Some(name) = graces.keys().find(|name| !config.eviction_soft.contains_key(*name)) {
            bail!("eviction_soft_grace_period_s: eviction_soft has no {name:?}");
        }
        Ok(Self {
            kept,
            hard: thresholds("eviction_hard", &config.eviction_hard)?,
            soft,
            grace_max_s: config.eviction_max_pod_grace_period_s.into(),
            transition: Duration::from_secs(config.eviction_pressure_transition_period_s.into()),
        })
    }

    /// The least there may be before pods go at once.
    fn hard(&self, short: Short, all: i64) -> i64 {
        if let Some(least) = self.hard.get(&short) {
            return least.of(all);
        }
        match short {
            Short::Memory => MEMORY_BYTES,
            Short::Disk => Least::Percent(DISK_PERCENT).of(all).min(DISK_BYTES_MAX),
            Short::ImageDisk => self.hard(Short::Disk, all),
            Short::ImageInodes => self.hard(Short::Inodes, all),
            Short::Inodes | Short::Pids => Least::Percent(OTHERS_PERCENT).of(all),
        }
    }

    /// What pods may have of a machine together: thousandths of processors, bytes of memory and of disk.
    #[must_use]
    pub fn allocatable(&self, machine: &Machine) -> [i64; 3] {
        let Machine { cpus, memory_bytes, disk_bytes, .. } = *machine;
        let memory = self.memory(memory_bytes);
        // What is set aside for huge pages is had as such only.
        let huge: i64 = machine.huge_pages.values().sum();
        let disk = self.kept[2].saturating_add(self.hard(Short::Disk, disk_bytes));
        [cpus * 1000 - self.kept[0], memory_bytes - huge - memory, disk_bytes - disk]
            .map(|left| left.max(0))
    }

    /// How many bytes of a machine's memory are not for pods.
    #[must_use]
    pub fn memory(&self, all: i64) -> i64 {
        self.kept[1].saturating_add(self.hard(Short::Memory, all))
    }

    /// What the kernel lets pods have together: more than is dealt out, as those that take too much are to be told.
    ///
    /// # Errors
    /// When less is there than is reserved.
    pub fn limits(&self, machine: &Machine) -> anyhow::Result<Limits> {
        let all = [machine.cpus * 1000, machine.memory_bytes, machine.disk_bytes, machine.pids];
        for (at, name) in RESERVED.iter().enumerate() {
            let (all, kept) = (all[at], self.kept[at]);
            ensure!(kept <= all, "{kept} of {name} are reserved, and the machine has {all}");
        }
        // Said in any case: a group keeps what older settings have given it.
        let left = |at: usize| Some(all[at] - self.kept[at]).filter(|left| *left > 0);
        Ok(Limits {
            cpu_shares: Some(cpu_shares(all[0] - self.kept[0])),
            memory_bytes: left(1),
            pids: left(3),
            ..Limits::default()
        })
    }
}

/// Whether a node runs short, as it goes on. Times are those of a clock that never jumps.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pressure {
    /// Since when there is less than a soft threshold.
    since: BTreeMap<Short, Duration>,
    /// When there was last too little.
    last: BTreeMap<Short, Duration>,
}

impl Pressure {
    /// Takes note of what the machine has at `now`, and returns what that is too little of. `images` is the machine with the disk
    /// of its images.
    pub(crate) fn observe(
        &mut self,
        reserve: &Reserve,
        machine: &Machine,
        images: &Machine,
        now: Duration,
    ) -> Vec<Lack> {
        let mut lacks = Vec::new();
        for (_, short) in SIGNALS {
            let (available, all) = match short {
                Short::Memory => (machine.available_bytes, machine.memory_bytes),
                Short::Disk => (machine.disk_free_bytes, machine.disk_bytes),
                Short::Inodes => (machine.inodes_free, machine.inodes),
                Short::ImageDisk => (images.disk_free_bytes, images.disk_bytes),
                Short::ImageInodes => (images.inodes_free, images.inodes),
                Short::Pids => (machine.pids_free, machine.pids),
            };
            let least = reserve.hard(short, all);
            let soft = reserve.soft.get(&short).map(|(least, grace)| (least.of(all), *grace));
            let soft = soft.filter(|(least, _)| all > 0 && available < *least);
            let since = soft.map(|_| *self.since.entry(short).or_insert(now));
            if since.is_none() {
                self.since.remove(&short);
            }
            // Where the two disks are one, volumes count against their pods whichever threshold is met.
            let shared = (images.disk_bytes, images.inodes) == (machine.disk_bytes, machine.inodes);
            let short = if short == Short::ImageDisk && shared { Short::Disk } else { short };
            // The node's condition does not wait for the grace period: more pods would make it worse.
            self.last.extend(soft.map(|_| (short, now)));
            if all > 0 && available < least {
                lacks.push(Lack { short, available, least, grace_s: Some(1) });
            } else if let (Some((least, grace)), Some(since)) = (soft, since)
                && now.saturating_sub(since) >= grace
            {
                let grace_s = Some(reserve.grace_max_s).filter(|most| *most > 0);
                lacks.push(Lack { short, available, least, grace_s });
            }
        }
        self.last.extend(lacks.iter().map(|lack| (lack.short, now)));
        self.last.retain(|_, last| now.saturating_sub(*last) <= reserve.transition);
        lacks
    }

    /// What the node is said to run short of.
    #[must_use]
    pub(crate) fn lasting(&self) -> Vec<Short> {
        self.last.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect()
    }

    fn machine() -> Machine {
        Machine {
            cpus: 4,
            memory_bytes: 8 << 30,
            available_bytes: 4 << 30,
            disk_bytes: 100 << 30,
            disk_free_bytes: 50 << 30,
            pids: 1000,
            pids_free: 900,
            ..Machine::default()
        }
    }

    #[test]
    fn what_is_reserved_is_not_for_pods() {
        let mut config = Config {
            system_reserved: texts(&[("cpu", "500m"), ("memory", "1Gi"), ("pid", "100")]),
            kube_reserved: texts(&[("memory", "1Gi"), ("ephemeral-storage", "5Gi")]),
            eviction_hard: texts(&[("memory.available", "25%")]),
            ..Config::default()
        };
        let reserve = Reserve::of(&config).unwrap();
        assert_eq!(reserve.allocatable(&machine()), [3500, 4 << 30, 90 << 30]);
        let limits = reserve.limits(&machine()).unwrap();
        assert_eq!((limits.memory_bytes, limits.pids), (Some(6 << 30), Some(900)));
        config.reserved_cpus = "0".to_owned();
        assert_eq!(Reserve::of(&config).unwrap().allocatable(&machine())[0], 3000);
        assert_eq!(Reserve::default().limits(&machine()).unwrap().memory_bytes, Some(8 << 30));
        config.kube_reserved = texts(&[("memory", "8Gi")]);
        let refused = Reserve::of(&config).unwrap().limits(&machine()).unwrap_err().to_string();
        assert!(refused.contains("9663676416 of memory are reserved"), "{refused}");
    }

    #[test]
    fn soft_thresholds_wait_and_pressure_lasts() {
        let config = Config {
            eviction_soft: texts(&[("memory.available", "1Gi")]),
            eviction_soft_grace_period_s: [("memory.available".to_owned(), 60)].into(),
            eviction_pressure_transition_period_s: 300,
            ..Config::default()
        };
        let (reserve, mut pressure) = (Reserve::of(&config).unwrap(), Pressure::default());
        let mut at = |second: u64, available_bytes: i64| {
            let machine = Machine { available_bytes, ..machine() };
            let lacks = pressure.observe(&reserve, &machine, &machine, Duration::from_secs(second));
            let graces: Vec<Option<i64>> = lacks.iter().map(|lack| lack.grace_s).collect();
            (graces, pressure.lasting().len())
        };
        assert_eq!(at(0, 500 << 20), (vec![], 1));
        assert_eq!(at(50, 2 << 30), (vec![], 1));
        assert_eq!(at(70, 500 << 20), (vec![], 1), "it had recovered");
        assert_eq!(at(130, 500 << 20), (vec![None], 1));
        assert_eq!(at(131, 5 << 20), (vec![Some(1)], 1), "the hard threshold");
        assert_eq!(at(431, 2 << 30), (vec![], 1));
        assert_eq!(at(432, 2 << 30), (vec![], 0));
    }

    #[test]
    fn wrong_settings_are_named() {
        let refused = |config: Config| Reserve::of(&config).unwrap_err().to_string();
        let hard =
            |name, text| Config { eviction_hard: texts(&[(name, text)]), ..Config::default() };
        assert!(
            refused(hard("memory.free", "1"))
                .contains("\"memory.free\" is none of memory.available")
        );
        assert!(refused(hard("memory.available", "101%")).contains("neither an amount"));
        assert!(refused(hard("memory.available", "-5Mi")).contains("neither an amount"));
        let soft = texts(&[("pid.available", "9")]);
        let soft = refused(Config { eviction_soft: soft, ..Config::default() });
        assert_eq!(soft, "eviction_soft_grace_period_s: none for pid.available");
        let reserved = texts(&[("memory", "lots")]);
        let reserved = refused(Config { system_reserved: reserved, ..Config::default() });
        assert_eq!(reserved, "system_reserved: memory: \"lots\" is no amount");
    }

    #[test]
    fn the_disk_of_images_has_thresholds_of_its_own() {
        let config =
            Config { eviction_hard: texts(&[("imagefs.available", "60%")]), ..Config::default() };
        let reserve = Reserve::of(&config).unwrap();
        let short = |disk_bytes: i64| {
            let (mut pressure, images) = (Pressure::default(), Machine { disk_bytes, ..machine() });
            pressure.observe(&reserve, &machine(), &images, Duration::ZERO);
            pressure.lasting()
        };
        assert!(short(60 << 30).is_empty());
        assert_eq!(short(200 << 30), [Short::ImageDisk]);
        assert_eq!(short(100 << 30), [Short::Disk], "it is the node's own");
    }
}
