//! Sorted set algebra within one slot: ZUNION, ZINTER, ZDIFF, their STORE variants, and ZINTERCARD.
//! A plain set may be an input; its members have the score 1.
//!
//! Scores are combined as in Redis: each is multiplied by its input's weight, and inputs are
//! aggregated from the smallest to the largest. NaN becomes zero.

use std::borrow::Cow;
use std::collections::HashMap;

use crate::set::algebra::{parse_limit, views_of};
use crate::spec::CommandContext;
use crate::spec::error::{CommandError, reply_or_error};
use crate::spec::event::{KeyEvent, KeyEvents};
use crate::spec::parse::{is_keyword, parse_i64};
use kvorum_base::events::EventClass;
use kvorum_value::collection_view::{CollectionView, compare_by_score};
use kvorum_value::element::Element;
use kvorum_value::view::{KeyView, ValueKind, WrongType};

use super::range::store;
use super::reply_members;
use super::score::{normalize_zero, parse_double};

const ZUNIONSTORE: KeyEvents = &[KeyEvent::new(EventClass::Zset, "zunionstore")];
const ZINTERSTORE: KeyEvents = &[KeyEvent::new(EventClass::Zset, "zinterstore")];
const ZDIFFSTORE: KeyEvents = &[KeyEvent::new(EventClass::Zset, "zdiffstore")];

/// The set operation.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ZsetOperation {
    Union,
    Inter,
    Diff,
}

/// How a member's scores are aggregated.
#[derive(Clone, Copy)]
enum Aggregate {
    Sum,
    Min,
    Max,
}

impl Aggregate {
    fn parse<'a>(word: &[u8]) -> Result<Aggregate, CommandError<'a>> {
        match word {
            _ if is_keyword(word, "SUM") => Ok(Aggregate::Sum),
            _ if is_keyword(word, "MIN") => Ok(Aggregate::Min),
            _ if is_keyword(word, "MAX") => Ok(Aggregate::Max),
            _ => Err(CommandError::Syntax),
        }
    }

    /// `other` may be NaN, which compares neither less nor greater.
    fn combine(self, score: f64, other: f64) -> f64 {
        match self {
            // Opposite infinities sum to zero.
            Aggregate::Sum => nan_to_zero(score + other),
            Aggregate::Min if other < score => other,
            Aggregate::Max if other > score => other,
            Aggregate::Min | Aggregate::Max => score,
        }
    }
}

/// Replaces NaN with zero.
fn nan_to_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// One input key: its members and weight.
struct ZsetOperand<'v, 'a> {
    fields: Cow<'v, CollectionView<'a>>,
    weight: f64,
}

impl<'v, 'a> ZsetOperand<'v, 'a> {
    fn of(view: Option<&'v KeyView<'a>>) -> Result<ZsetOperand<'v, 'a>, WrongType> {
        let fields = match view {
            None => Cow::Owned(CollectionView::empty(ValueKind::Zset)),
            Some(view) if view.kind == ValueKind::Set => view.collection(ValueKind::Set)?,
            Some(view) => view.collection(ValueKind::Zset)?,
        };
        Ok(ZsetOperand { fields, weight: 1.0 })
    }

    /// The member's score times the weight, which may be NaN.
    fn weighted_score(&self, member: &Element<'_>) -> f64 {
        let is_set = self.fields.kind() == ValueKind::Set;
        self.weight * if is_set { 1.0 } else { member.score }
    }

    fn members(&self) -> impl Iterator<Item = (Cow<'_, [u8]>, f64)> {
        self.fields.members().map(|member| {
            let score = nan_to_zero(self.weighted_score(&member));
            (member.name, score)
        })
    }
}

/// The inputs and the operation to apply to them.
struct ZsetCombination<'v, 'a> {
    inputs: Vec<ZsetOperand<'v, 'a>>,
    operation: ZsetOperation,
    aggregate: Aggregate,
}

impl<'v, 'a> ZsetCombination<'v, 'a> {
    /// The inputs, smallest first.
    fn sorted_by_len(&self) -> Vec<&ZsetOperand<'v, 'a>> {
        let mut inputs: Vec<_> = self.inputs.iter().collect();
        inputs.sort_by_key(|input| input.fields.len());
        inputs
    }

    /// Iterates over the smallest input and probes the others.
    fn intersection(&self) -> impl Iterator<Item = (Cow<'_, [u8]>, f64)> {
        let inputs = self.sorted_by_len();
        let (smallest, lookups) = (inputs[0], inputs[0].fields.len());
        let mut others: Vec<_> =
            inputs[1..].iter().map(|&input| (input, input.fields.probe(lookups))).collect();
        smallest.members().filter_map(move |(name, score)| {
            let score = others.iter_mut().try_fold(score, |sum, (input, probe)| {
                Some(self.aggregate.combine(sum, input.weighted_score(&probe.get(&name)?)))
            });
            Some((name, score?))
        })
    }

    fn union(&self) -> impl Iterator<Item = (Cow<'_, [u8]>, f64)> {
        let largest = self.inputs.iter().map(|input| input.fields.len()).max().unwrap_or(0);
        let mut scores: HashMap<Cow<'_, [u8]>, f64> = HashMap::with_capacity(largest);
        for (name, score) in self.sorted_by_len().into_iter().flat_map(ZsetOperand::members) {
            scores
                .entry(name)
                .and_modify(|sum| *sum = self.aggregate.combine(*sum, score))
                .or_insert(score);
        }
        scores.into_iter()
    }

    /// Members of the first input that are in no other. The largest of the others is probed first.
    fn difference(&self) -> impl Iterator<Item = (Cow<'_, [u8]>, f64)> {
        let mut others: Vec<_> = self.inputs[1..].iter().collect();
        others.sort_by_key(|input| std::cmp::Reverse(input.fields.len()));
        let first = &self.inputs[0];
        let mut others: Vec<_> =
            others.into_iter().map(|input| input.fields.probe(first.fields.len())).collect();
        first.members().filter(move |(name, _)| others.iter_mut().all(|set| !set.contains(name)))
    }

    /// The result, in no order.
    fn result(&self) -> Vec<Element<'_>> {
        let scored = |(name, score)| Element::scored(name, score);
        match self.operation {
            ZsetOperation::Union => self.union().map(scored).collect(),
            ZsetOperation::Inter => self.intersection().map(scored).collect(),
            ZsetOperation::Diff => self.difference().map(scored).collect(),
        }
    }
}

/// A parsed request: the operation with its inputs, and WITHSCORES.
struct CombineOptions<'v, 'a> {
    inputs: ZsetCombination<'v, 'a>,
    with_scores: bool,
}

impl<'v, 'a> CombineOptions<'v, 'a> {
    /// Parses the options after the keys.
    fn parse<'f>(
        inputs: Vec<ZsetOperand<'v, 'a>>,
        operation: ZsetOperation,
        stores: bool,
        mut words: &[&[u8]],
    ) -> Result<CombineOptions<'v, 'a>, CommandError<'f>> {
        let combines = operation != ZsetOperation::Diff;
        let inputs = ZsetCombination { inputs, operation, aggregate: Aggregate::Sum };
        let mut options = CombineOptions { inputs, with_scores: false };
        while let [word, rest @ ..] = words {
            let inputs = &mut options.inputs.inputs;
            if combines && rest.len() >= inputs.len() && is_keyword(word, "WEIGHTS") {
                let (weights, rest) = rest.split_at(inputs.len());
                for (input, weight) in inputs.iter_mut().zip(weights) {
                    input.weight = parse_double(weight).ok_or(CommandError::InvalidWeight)?;
                }
                words = rest;
            } else if combines && !rest.is_empty() && is_keyword(word, "AGGREGATE") {
                options.inputs.aggregate = Aggregate::parse(rest[0])?;
                words = &rest[1..];
            } else if !stores && is_keyword(word, "WITHSCORES") {
                options.with_scores = true;
                words = rest;
            } else {
                return Err(CommandError::Syntax);
            }
        }
        Ok(options)
    }
}

/// A slice of request arguments.
type ZsetArgSlice<'c, 'a> = &'c [&'a [u8]];

/// Parses `numkeys` at position `at`. Returns the keys and the remaining arguments.
fn split_numkeys<'c, 'a>(
    args: &'c [&'a [u8]],
    at: usize,
    command: &'static str,
) -> Result<(ZsetArgSlice<'c, 'a>, ZsetArgSlice<'c, 'a>), CommandError<'a>> {
    let number = parse_i64(args[at])?;
    if number < 1 {
        return Err(CommandError::NoInput(command));
    }
    let number = usize::try_from(number).map_err(|_| CommandError::Syntax)?;
    args[at + 1..].split_at_checked(number).ok_or(CommandError::Syntax)
}

const INPUT_KINDS: &[ValueKind] = &[ValueKind::Zset, ValueKind::Set];

fn inputs_of<'v, 'a>(
    views: &'v [Option<KeyView<'a>>],
) -> Result<Vec<ZsetOperand<'v, 'a>>, WrongType> {
    views.iter().map(|view| ZsetOperand::of(view.as_ref())).collect()
}

/// For the STORE variants, `stores` holds the keyspace events of the destination.
fn combine(
    call: &mut CommandContext<'_, '_>,
    command: &'static str,
    operation: ZsetOperation,
    stores: Option<KeyEvents>,
) {
    reply_or_error(call, |call| {
        let at = if stores.is_some() { 2 } else { 1 };
        let (keys, words) = split_numkeys(call.args, at, command)?;
        let views = views_of(call, keys, INPUT_KINDS)?;
        let options =
            CombineOptions::parse(inputs_of(&views)?, operation, stores.is_some(), words)?;
        let mut members = options.inputs.result();
        if let Some(events) = stores {
            let to_owned = |member: Element<'_>| Element {
                score: normalize_zero(member.score),
                ..member.into_owned()
            };
            store(call, call.args[1], members.into_iter().map(to_owned).collect(), events);
        } else {
            members.sort_unstable_by(compare_by_score);
            reply_members(call.reply, members.len(), members, options.with_scores);
        }
        Ok(())
    });
}

/// `ZUNION numkeys key [key …] [WEIGHTS weight …] [AGGREGATE SUM | MIN | MAX] [WITHSCORES]`.
pub(crate) fn zunion(call: &mut CommandContext<'_, '_>) {
    combine(call, "zunion", ZsetOperation::Union, None);
}

/// `ZINTER numkeys key [key …] [WEIGHTS weight …] [AGGREGATE SUM | MIN | MAX] [WITHSCORES]`.
pub(crate) fn zinter(call: &mut CommandContext<'_, '_>) {
    combine(call, "zinter", ZsetOperation::Inter, None);
}

/// `ZDIFF numkeys key [key …] [WITHSCORES]`.
pub(crate) fn zdiff(call: &mut CommandContext<'_, '_>) {
    combine(call, "zdiff", ZsetOperation::Diff, None);
}

/// `ZUNIONSTORE destination numkeys key [key …] [WEIGHTS weight …] [AGGREGATE SUM | MIN | MAX]`.
pub(crate) fn zunionstore(call: &mut CommandContext<'_, '_>) {
    combine(call, "zunionstore", ZsetOperation::Union, Some(ZUNIONSTORE));
}

/// `ZINTERSTORE destination numkeys key [key …] [WEIGHTS weight …] [AGGREGATE SUM | MIN | MAX]`.
pub(crate) fn zinterstore(call: &mut CommandContext<'_, '_>) {
    combine(call, "zinterstore", ZsetOperation::Inter, Some(ZINTERSTORE));
}

/// `ZDIFFSTORE destination numkeys key [key …]`.
pub(crate) fn zdiffstore(call: &mut CommandContext<'_, '_>) {
    combine(call, "zdiffstore", ZsetOperation::Diff, Some(ZDIFFSTORE));
}

/// `ZINTERCARD numkeys key [key …] [LIMIT limit]`.
pub(crate) fn zintercard(call: &mut CommandContext<'_, '_>) {
    reply_or_error(call, |call| {
        let (keys, words) = split_numkeys(call.args, 1, "zintercard")?;
        let views = views_of(call, keys, INPUT_KINDS)?;
        let inputs = inputs_of(&views)?;
        let limit = parse_limit(words)?;
        let max_count = if limit == 0 { usize::MAX } else { limit };
        let (operation, aggregate) = (ZsetOperation::Inter, Aggregate::Sum);
        let inputs = ZsetCombination { inputs, operation, aggregate };
        call.reply.integer(inputs.intersection().take(max_count).count() as i64);
        Ok(())
    });
}
