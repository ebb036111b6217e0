//! The interface through which a core's owner records each step.

use seam_types::core::{Core, Now};

/// The input log of one core.
pub trait Tape<C: Core>: Send {
    /// Called before a step, with `core` in the state that the previous steps left.
    fn begin(&mut self, core: &C, now: Now, input: &C::Input);

    /// Called after the step, with all of its outputs.
    fn end(&mut self, outputs: &[C::Output]);

    /// Called instead of `end` if the step panicked.
    fn panicked(&mut self);
}

/// A core's input log, if the journal is enabled.
pub type TapeOf<C> = Option<Box<dyn Tape<C>>>;

/// A guard for a step in progress. If a panic drops it, it records the panic.
pub struct Turn<'t, C: Core> {
    tape: Option<&'t mut (dyn Tape<C> + 'static)>,
}

impl<'t, C: Core> Turn<'t, C> {
    /// Begins a step. Costs nothing if the journal is disabled.
    pub fn begin(tape: &'t mut TapeOf<C>, core: &C, now: Now, input: &C::Input) -> Self {
        let mut tape = tape.as_deref_mut();
        if let Some(tape) = &mut tape {
            tape.begin(core, now, input);
        }
        Self { tape }
    }

    /// Ends the step and records its outputs.
    pub fn end(mut self, outputs: &[C::Output]) {
        if let Some(tape) = self.tape.take() {
            tape.end(outputs);
        }
    }
}

impl<C: Core> Drop for Turn<'_, C> {
    fn drop(&mut self) {
        if std::thread::panicking()
            && let Some(tape) = self.tape.take()
        {
            tape.panicked();
        }
    }
}
