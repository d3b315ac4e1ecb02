//! Stands in for a `static` in the simulation, where all nodes share one process.

use std::any::{Any, TypeId};
use std::cell::RefCell;
use std::collections::BTreeMap;

use kvorum_runtime::simulator::{ProcessId, current_process};

/// The current simulated process's value of this type.
pub(crate) fn process_local<T: Any>(new: fn() -> T) -> &'static T {
    thread_local! {
        static ALL: RefCell<BTreeMap<(ProcessId, TypeId), &'static dyn Any>> = RefCell::default();
    }
    let key = (current_process(), TypeId::of::<T>());
    let value =
        ALL.with_borrow_mut(|all| *all.entry(key).or_insert_with(|| Box::leak(Box::new(new()))));
    value.downcast_ref().expect("stored under its type")
}
