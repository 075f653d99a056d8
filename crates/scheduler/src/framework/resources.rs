//! Amounts of CPU, memory and other resources.

use std::collections::BTreeMap;

use apimachinery::quantity::Quantity;

/// Resource quantities by name: CPU in millicores, everything else in whole units. Upstream:
/// `framework.Resource`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resources {
    /// CPU in millicores.
    pub cpu: i64,
    /// Memory in bytes.
    pub memory: i64,
    /// All other resources, such as ephemeral storage, huge pages and extended resources.
    pub scalar: BTreeMap<String, i64>,
}

impl Resources {
    /// Parses a resource list. Invalid quantities are skipped, because the API server has already
    /// validated them.
    #[must_use]
    pub fn from_resource_list(
        map: Option<&BTreeMap<String, k8s_openapi::apimachinery::pkg::api::resource::Quantity>>,
    ) -> Self {
        let mut resources = Self::default();
        for (name, text) in map.into_iter().flatten() {
            let Ok(quantity) = Quantity::parse(&text.0) else { continue };
            match name.as_str() {
                "cpu" => resources.cpu = quantity.milli_value(),
                "memory" => resources.memory = quantity.value(),
                _ => drop(resources.scalar.insert(name.clone(), quantity.value())),
            }
        }

        resources
    }

    /// Returns the quantity of one resource, or zero if it is absent.
    #[must_use]
    pub fn get(&self, name: &str) -> i64 {
        match name {
            "cpu" => self.cpu,
            "memory" => self.memory,
            _ => self.scalar.get(name).copied().unwrap_or(0),
        }
    }

    /// Iterates over the non-zero resources.
    pub fn iter(&self) -> impl Iterator<Item = (&str, i64)> {
        let scalar = self.scalar.iter().map(|(name, amount)| (name.as_str(), *amount));
        let amounts = [("cpu", self.cpu), ("memory", self.memory)].into_iter().chain(scalar);
        amounts.filter(|(_, amount)| *amount != 0)
    }

    /// Sets the quantity of one resource.
    pub(super) fn set(&mut self, name: &str, amount: i64) {
        match name {
            "cpu" => self.cpu = amount,
            "memory" => self.memory = amount,
            _ => drop(self.scalar.insert(name.to_owned(), amount)),
        }
    }

    /// Adds `other`, saturating on overflow.
    pub fn add(&mut self, other: &Self) {
        self.combine(other, i64::saturating_add);
    }

    /// Subtracts `other`, saturating on overflow.
    pub fn subtract(&mut self, other: &Self) {
        self.combine(other, i64::saturating_sub);
    }

    /// Raises each resource to at least its value in `other`.
    pub(super) fn set_max(&mut self, other: &Self) {
        self.combine(other, i64::max);
    }

    /// Replaces each quantity with `operation(current, other)`.
    fn combine(&mut self, other: &Self, operation: impl Fn(i64, i64) -> i64) {
        self.cpu = operation(self.cpu, other.cpu);
        self.memory = operation(self.memory, other.memory);

        for (name, amount) in &other.scalar {
            match self.scalar.get_mut(name) {
                Some(current) => *current = operation(*current, *amount),
                None => drop(self.scalar.insert(name.clone(), operation(0, *amount))),
            }
        }
    }
}
