//! Fast path for a same-key run: consecutive pipelined requests with the same command and key.
//!
//! ```text
//!  LPUSH q a │ LPUSH q b │ LPUSH q c │ SET x 1
//!  └──────────── one run ───────────┘
//! ```
//!
//! The run is routed once and executed under one acquisition of the vnode's lock. Each request is
//! still a separate write with its own dot, record and reply, so a run is indistinguishable from
//! its requests. Leading [element ops](crate::value::element_op) are applied together.

use smallvec::SmallVec;

use crate::command::spec::ExecKind;
use crate::command::spec::docs::CommandGroup;
use crate::command::spec::fast_path::FastPath;
use crate::node::common::Request;
use crate::node::common::batch::Batch;
use crate::resp::reply::Reply;

use crate::node::request::Executor;
use crate::node::request::invoke::Invocation;

impl Executor {
    /// Runs `request` and the following writes with the arguments `others`, until the replies in
    /// `out` reach `full` bytes. Returns how many were run and answered; the rest take the general
    /// path. None is run unless the write is [local](Self::is_local_write).
    ///
    /// The offset in `out` of each error reply is appended to `errors`.
    ///
    /// The requests do not differ in anything that affects routing or admission, so the first is
    /// checked for all.
    pub fn submit_same_key_run<'r>(
        &self,
        batch: &mut Batch,
        request: &Request<'r>,
        others: impl Iterator<Item = &'r [&'r [u8]]> + Clone,
        full: usize,
        out: &mut Reply,
        errors: &mut Vec<usize>,
    ) -> usize {
        let (ExecKind::Slot(_), Some(vnode)) = (request.spec.run, self.single_vnode(request))
        else {
            return 0;
        };
        if !self.is_local_write(request, vnode, batch.now) {
            return 0;
        }
        let (now, random) = (batch.now, &mut batch.random);
        batch.records.clear();
        let mut write = self.write_context(&[vnode], &mut batch.records, &mut batch.events);
        let mut done = 0;
        let all = std::iter::once(request.args).chain(others);
        // The usual position of the element; a wrong guess only wastes a prefetch.
        let element = |args: &'r [&'r [u8]]| match request.spec.docs.group {
            CommandGroup::SortedSet => args[2..].last().copied(),
            _ => args.get(2).copied(),
        };
        let mut ops = SmallVec::<[_; 16]>::new();
        if let FastPath::ElementOp(op_of) = request.spec.fast_path {
            ops.extend(all.clone().map_while(op_of));
        }
        self.engine.store.write(vnode, now, |keys| {
            done = write.apply_element_ops(keys, request.args[1], &ops, full, out);
            let all = all.skip(done);
            if done > 0 && (out.bytes.len() >= full || all.clone().next().is_none()) {
                return;
            }
            keys.prefetch_elements(request.args[1], all.clone().filter_map(element));
            for args in all {
                let mark = out.bytes.len();
                let mut call = Invocation::new(request.spec, args, now, random.u64(..));
                let cold = write.run(keys, &mut call, out);
                if !cold.is_empty() {
                    break;
                }
                if out.bytes.get(mark) == Some(&b'-') {
                    errors.push(mark);
                }
                done += 1;
                if out.bytes.len() >= full {
                    break;
                }
            }
        });
        let changed = write.changed_keys;
        self.blocked.signal_changed_keys(batch, changed.iter().map(Vec::as_slice));
        self.engine.require_commit(batch, vnode);
        self.replicate(batch, vnode, &[], None, 1);
        self.serve_blocked_clients(batch);
        done
    }
}

#[cfg(test)]
mod tests;
