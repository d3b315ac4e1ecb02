//! Logging macros. They are those of `tracing`, with the target `kvorum::peer::link` for the module
//! `kvorum_peer::link`: operators filter by that name, in `--log` and in their collectors.

/// The target for a module path, which is one byte shorter.
pub const fn target_of<const LEN: usize>(module: &str) -> [u8; LEN] {
    const PREFIX: &[u8] = b"kvorum::";
    let mut target = [0; LEN];
    let (prefix, rest) = target.split_at_mut(PREFIX.len());
    prefix.copy_from_slice(PREFIX);
    rest.copy_from_slice(module.as_bytes().split_at("kvorum_".len()).1);
    target
}

/// The log target of the calling module.
#[macro_export]
macro_rules! log_target {
    () => {{
        const BYTES: [u8; module_path!().len() + 1] = $crate::log_target::target_of(module_path!());
        const TARGET: &str = match str::from_utf8(&BYTES) {
            Ok(target) => target,
            Err(_) => panic!("the crate's name starts with `kvorum_`"),
        };
        TARGET
    }};
}

/// Logs at the level `debug`.
#[macro_export]
macro_rules! debug {
    ($($event:tt)+) => {
        ::tracing::event!(target: $crate::log_target!(), ::tracing::Level::DEBUG, $($event)+)
    };
}

/// Logs at the level `info`.
#[macro_export]
macro_rules! info {
    ($($event:tt)+) => {
        ::tracing::event!(target: $crate::log_target!(), ::tracing::Level::INFO, $($event)+)
    };
}

/// Logs at the level `warn`.
#[macro_export]
macro_rules! warn {
    ($($event:tt)+) => {
        ::tracing::event!(target: $crate::log_target!(), ::tracing::Level::WARN, $($event)+)
    };
}

/// Logs at the level `error`.
#[macro_export]
macro_rules! error {
    ($($event:tt)+) => {
        ::tracing::event!(target: $crate::log_target!(), ::tracing::Level::ERROR, $($event)+)
    };
}

#[cfg(test)]
mod tests {
    #[test]
    fn target_is_the_module_path_below_kvorum() {
        assert_eq!(log_target!(), "kvorum::runtime::log_target::tests");
    }
}
