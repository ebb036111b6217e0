//! The policy core as an agent runs it. The released [`Input`] cannot gain fields, so the gateway's costs are passed
//! alongside it.

use std::fmt;
use std::ops::Deref;

use seam_types::core::{Core, Mono, Now};
use serde::{Deserialize, Serialize};

use super::{Costs, Input, Output, Policy};

/// An input of the policy, with the gateway's costs if it is [`Input::Route`] or [`Input::Serve`].
#[derive(Clone, Serialize, Deserialize)]
pub struct CostedInput {
    pub input: Input,
    pub costs: Costs,
}

/// Prints the input first and the costs after it. A replay shows only the start of this text, which must therefore be
/// the name of the input's variant.
impl fmt::Debug for CostedInput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.input.fmt(f)?;
        if self.costs.is_empty() { Ok(()) } else { write!(f, " with {:?}", self.costs) }
    }
}

impl From<Input> for CostedInput {
    fn from(input: Input) -> Self {
        Self { input, costs: Costs::default() }
    }
}

/// A [`Policy`] that takes [`CostedInput`]. It has no state of its own.
pub struct CostedPolicy(pub Policy);

impl Deref for CostedPolicy {
    type Target = Policy;

    fn deref(&self) -> &Policy {
        &self.0
    }
}

impl Core for CostedPolicy {
    type Input = CostedInput;
    type Output = Output;
    type Snapshot = Policy;

    fn step(&mut self, now: Now, CostedInput { input, costs }: CostedInput, out: &mut Vec<Output>) {
        self.0.step_with_costs(now, input, costs, out);
    }

    fn deadline(&self) -> Option<Mono> {
        self.0.deadline()
    }

    fn snapshot(&self) -> Policy {
        self.0.snapshot()
    }

    fn restore(snapshot: Policy) -> Self {
        Self(Policy::restore(snapshot))
    }
}
