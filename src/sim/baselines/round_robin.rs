//! Round robin over pools in name order, ignoring health and load.
//!
//! The next pool is the one whose name follows the last choice, wrapping around. A name keeps its position in the ring
//! when other pools join, leave or are temporarily unavailable, so no pool is skipped, as it could be with a counter
//! modulo the number of pools. There are no parameters, and the only state is one name.

use super::interface::{Ask, Rival, Sight};

/// Plain round robin.
#[derive(Default)]
pub(super) struct RoundRobin {
    rotation: Rotation,
}

impl Rival for RoundRobin {
    fn choose(&mut self, _request: &Ask<'_>, pools: &[Sight<'_>]) -> Option<usize> {
        self.rotation.next(pools.iter().enumerate())
    }
}

/// The current position in the ring.
#[derive(Default)]
pub(super) struct Rotation {
    last: Option<String>,
}

impl Rotation {
    /// Advances to the next of `pools` and returns its index.
    pub(super) fn next<'a, 'b: 'a>(&mut self, pools: impl Iterator<Item = (usize, &'a Sight<'b>)>) -> Option<usize> {
        let behind = |name: &str| self.last.as_deref().is_some_and(|last| name <= last);
        let (index, name) =
            pools.map(|(index, sight)| (index, sight.name)).min_by_key(|(_, name)| (behind(name), *name))?;
        self.last = Some(name.to_owned());
        Some(index)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{request, sight};
    use super::*;

    /// The names chosen when each of `offers` is offered once.
    fn choices(offers: &[&[&'static str]]) -> Vec<&'static str> {
        let mut baseline = RoundRobin::default();
        let mut choose = |names: &[&'static str]| {
            let pools: Vec<Sight<'_>> = names.iter().map(|name| sight(name, 1.0, 0)).collect();
            names[baseline.choose(&request(0.0), &pools).unwrap()]
        };
        offers.iter().map(|names| choose(names)).collect()
    }

    #[test]
    fn rotation_follows_names_not_input_order() {
        let shuffled: &[&str] = &["c", "a", "b"];
        assert_eq!(choices(&[shuffled; 5]), ["a", "b", "c", "a", "b"]);
        assert_eq!(choices(&[&["c", "a"], &["a", "c"], &["c", "a"]]), ["a", "c", "a"]);
    }

    #[test]
    fn an_unavailable_pool_does_not_shift_the_rotation() {
        let all: &[&str] = &["a", "b", "c", "d"];
        let without_b: &[&str] = &["a", "c", "d"];
        assert_eq!(choices(&[all, without_b, all, all, all]), ["a", "c", "d", "a", "b"]);
    }

    #[test]
    fn pools_that_join_or_leave_keep_name_order() {
        let offers: [&[&str]; 5] = [&["a", "c"], &["a", "b", "c"], &["a", "b"], &["b", "c"], &["b", "c"]];
        assert_eq!(choices(&offers), ["a", "b", "a", "b", "c"]);
    }
}
