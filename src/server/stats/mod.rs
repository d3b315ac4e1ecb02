//! Statistics of the process, as INFO reports them.

pub(super) mod process;
pub(super) mod rates;
