//! Turns clauses into a pipeline, and names into slots.
//!
//! Each slot of a row is written once: a name that gets another value gets another slot. So the
//! sources can fill all of theirs before the first step, wherever LOAD stands.

use std::collections::BTreeMap;

use super::clause::{Clause, ReduceClause};
use super::expression::Expression;
use super::expression_parser::parse_expression;
use super::reducer::Reducer;
use super::step::{Arrangement, Grouping, Step};
use crate::arguments::quoted;
use crate::content::FieldSource;
use crate::definition::{Field, KeyType};
use crate::error::SearchError;
use crate::query::Query;

const STEPS_MAX: usize = 256;
/// Slots of a row, and keys of SORTBY.
const PROPERTIES_MAX: usize = 4_096;
/// Bytes of a property's name, which each row of the reply repeats.
const NAME_SIZE_MAX: usize = 4_096;

/// What a source puts in a slot.
#[derive(Debug)]
pub(super) enum SlotSource {
    /// Nothing: a step fills it.
    Computed,
    Key,
    Score,
    /// A position among the query's names of distances.
    Distance(usize),
    Stored(FieldSource),
    /// A SORTABLE field that LOAD does not name, which Redis gives in lower case.
    Folded(FieldSource),
    /// A hash's field after `LOAD *`, which is a text even if it is NUMERIC.
    HashText(Vec<u8>),
}

impl SlotSource {
    /// What it reads of the document.
    pub(super) fn path(&self) -> Option<&[u8]> {
        match self {
            SlotSource::Stored(field) | SlotSource::Folded(field) => field.path(),
            SlotSource::HashText(name) => Some(name),
            SlotSource::Computed
            | SlotSource::Key
            | SlotSource::Score
            | SlotSource::Distance(_) => None,
        }
    }
}

/// What the sources load, and what the client's node does with it.
#[derive(Default, Debug)]
pub(super) struct AggregatePlan {
    /// One for each slot of a document's row.
    pub(super) sources: Vec<SlotSource>,
    /// `LOAD *`, without a GROUPBY that would drop those fields.
    pub(super) returns_all_fields: bool,
    pub(super) steps: Vec<Step>,
    /// The name and the slot of each column of the result.
    pub(super) columns: Vec<(Vec<u8>, usize)>,
}

/// Which fields of the schema a clause may use without LOAD.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ImplicitLoad {
    Sortable,
    Any,
}

struct PlanBuilder<'a> {
    query: &'a Query,
    plan: AggregatePlan,
    /// The position of each name in `plan.columns`.
    positions: BTreeMap<Vec<u8>, usize>,
    /// The position in `plan.steps` of the last GROUPBY.
    grouping: Option<usize>,
    /// The position of the SORTBY and LIMIT after it.
    arrangement: Option<usize>,
}

impl AggregatePlan {
    pub(super) fn new(
        query: &Query,
        adds_scores: bool,
        clauses: Vec<Clause<'_>>,
    ) -> Result<AggregatePlan, SearchError> {
        let mut builder = PlanBuilder {
            query,
            plan: AggregatePlan::default(),
            positions: BTreeMap::new(),
            grouping: None,
            arrangement: None,
        };
        for (position, name) in query.distance_names.iter().enumerate() {
            builder.add_column(name, SlotSource::Distance(position))?;
        }
        if adds_scores {
            builder.add_column(b"__score", SlotSource::Score)?;
        }
        for clause in clauses {
            builder.add_clause(clause)?;
            if builder.plan.steps.len() > STEPS_MAX {
                return Err(SearchError(format!("An aggregation is limited to {STEPS_MAX} steps")));
            }
        }
        builder.plan.hoist_limits();
        Ok(builder.plan)
    }

    /// Moves each LIMIT without SORTBY before the APPLYs that precede it. As in Redis, those then
    /// never see the rows that it drops, and cannot fail on them.
    fn hoist_limits(&mut self) {
        for at in (1..self.steps.len()).rev() {
            if let [Step::Apply { .. }, Step::Arrange(Arrangement { sort_keys: None, .. })] =
                self.steps[at - 1..=at]
            {
                self.steps.swap(at - 1, at);
            }
        }
    }
}

impl PlanBuilder<'_> {
    fn add_clause(&mut self, clause: Clause<'_>) -> Result<(), SearchError> {
        match clause {
            Clause::LoadAll | Clause::Load(_) if self.grouping.is_some() => {
                return Err(SearchError::new(
                    "LOAD cannot be applied after projectors or reducers",
                ));
            }
            Clause::LoadAll => self.plan.returns_all_fields = true,
            Clause::Load(fields) => {
                fields.into_iter().try_for_each(|(field, name)| self.load(field, name))?;
            }
            Clause::Apply { expression, name } => {
                let expression = self.expression(expression)?;
                let slot = self.add_column(name, SlotSource::Computed)?;
                self.plan.steps.push(Step::Apply { expression, slot });
            }
            Clause::Filter(expression) => {
                let expression = self.expression(expression)?;
                self.plan.steps.push(Step::Filter(expression));
            }
            Clause::SortBy { keys, max } => self.sort_by(&keys, max)?,
            Clause::Limit { offset, count } => {
                let arrangement = self.arrangement();
                (arrangement.offset, arrangement.count) = (offset, Some(count));
            }
            Clause::GroupBy { keys, reducers } => self.group_by(&keys, &reducers)?,
        }
        Ok(())
    }

    /// A name that is taken keeps its value, but gets its case back.
    fn load(&mut self, field: &[u8], name: &[u8]) -> Result<(), SearchError> {
        let source_of = |slot: usize| &self.plan.sources[slot];
        if self.slot(name).map(source_of).is_some_and(|it| !matches!(it, SlotSource::Folded(_))) {
            return Ok(());
        }
        let source = match self.query.distance_position(field) {
            Some(position) => SlotSource::Distance(position),
            None if field == b"__key" => SlotSource::Key,
            None => SlotSource::Stored(FieldSource::new(&self.query.definition, field)),
        };
        self.add_column(name, source).map(drop)
    }

    fn expression(&mut self, text: &[u8]) -> Result<Expression, SearchError> {
        parse_expression(text, &mut |name| {
            self.resolve(name, ImplicitLoad::Sortable, "not loaded nor in pipeline")
        })
    }

    fn sort_by(&mut self, keys: &[(&[u8], bool)], max: Option<usize>) -> Result<(), SearchError> {
        if keys.len() > PROPERTIES_MAX {
            return Err(too_many_properties());
        }
        let keys = keys.iter().map(|&(name, is_descending)| {
            Ok((self.resolve(name, ImplicitLoad::Any, "not loaded nor in schema")?, is_descending))
        });
        let keys: Vec<_> = keys.collect::<Result<_, SearchError>>()?;
        // As in Redis, this sorts before any step that follows an earlier LIMIT.
        let later_steps = self.arrangement.map_or(&[][..], |at| &self.plan.steps[at..]);
        let computes_key = |step: &Step| match step {
            Step::Apply { slot, .. } => keys.iter().any(|key| key.0 == *slot),
            _ => false,
        };
        let is_too_early = later_steps.iter().any(computes_key);
        let arrangement = self.arrangement();
        if arrangement.sort_keys.replace(keys).is_some() {
            return Err(SearchError::new(
                "Multiple SORTBY steps are not allowed. Sort multiple fields in a single step",
            ));
        }
        if is_too_early {
            return Err(SearchError::new("SORTBY cannot use what APPLY computes after LIMIT"));
        }
        arrangement.count = max.or(arrangement.count);
        Ok(())
    }

    fn arrangement(&mut self) -> &mut Arrangement {
        let steps = &mut self.plan.steps;
        let position = *self.arrangement.get_or_insert_with(|| {
            steps.push(Step::Arrange(Arrangement::default()));
            steps.len() - 1
        });
        match &mut steps[position] {
            Step::Arrange(arrangement) => arrangement,
            _ => unreachable!("the position is that of an arrangement"),
        }
    }

    fn group_by(
        &mut self,
        keys: &[&[u8]],
        clauses: &[ReduceClause<'_>],
    ) -> Result<(), SearchError> {
        let mut grouping = Grouping { keys: Vec::new(), reducers: Vec::new(), width: 0 };
        for name in keys {
            let unknown = || SearchError(format!("No such property `{}`", quoted(name)));
            grouping.keys.push(self.find(name, ImplicitLoad::Any)?.ok_or_else(unknown)?);
        }
        for clause in clauses {
            grouping.reducers.push(Reducer::parse(clause.function, clause.args, &mut |name| {
                self.resolve(name, ImplicitLoad::Any, "not present in document or pipeline")
            })?);
        }
        (self.grouping, self.arrangement) = (Some(self.plan.steps.len()), None);
        self.plan.steps.push(Step::Group(grouping));
        self.plan.returns_all_fields = false;
        self.plan.columns.clear();
        self.positions.clear();
        for name in keys.iter().copied().chain(clauses.iter().map(|clause| &clause.name[..])) {
            if self.slot(name).is_some() {
                let name = quoted(name);
                return Err(SearchError(format!("Property `{name}` specified more than once")));
            }
            self.add_column(name, SlotSource::Computed)?;
        }
        Ok(())
    }

    fn slot(&self, name: &[u8]) -> Option<usize> {
        self.positions.get(name).map(|&position| self.plan.columns[position].1)
    }

    fn resolve(
        &mut self,
        name: &[u8],
        implicit: ImplicitLoad,
        problem: &str,
    ) -> Result<usize, SearchError> {
        let unknown = || SearchError(format!("Property `{}` {problem}", quoted(name)));
        self.find(name, implicit)?.ok_or_else(unknown)
    }

    /// The slot of a property. A field of the schema may become a column for it.
    fn find(&mut self, name: &[u8], implicit: ImplicitLoad) -> Result<Option<usize>, SearchError> {
        if self.slot(name).is_some() || self.grouping.is_some() {
            return Ok(self.slot(name));
        }
        let field = self.query.definition.field(name);
        let source = field.and_then(|(_, field)| self.implicit_source(field, implicit));
        source.map(|source| self.add_column(name, source)).transpose()
    }

    fn implicit_source(&self, field: &Field, implicit: ImplicitLoad) -> Option<SlotSource> {
        let definition = &self.query.definition;
        let stored = FieldSource::new(definition, &field.name);
        if self.plan.returns_all_fields && definition.key_type() == KeyType::Hash {
            Some(SlotSource::HashText(field.path.clone()))
        } else if field.sorts_folded {
            Some(SlotSource::Folded(stored))
        } else {
            (field.is_sortable || implicit == ImplicitLoad::Any)
                .then_some(SlotSource::Stored(stored))
        }
    }

    /// Gives `name` a new slot. A name that is taken keeps its place among the columns.
    fn add_column(&mut self, name: &[u8], source: SlotSource) -> Result<usize, SearchError> {
        if name.len() > NAME_SIZE_MAX {
            return Err(SearchError(format!(
                "A property's name is limited to {NAME_SIZE_MAX} bytes"
            )));
        }
        let width = match self.grouping.map(|position| &mut self.plan.steps[position]) {
            Some(Step::Group(grouping)) => {
                grouping.width += 1;
                grouping.width
            }
            _ => {
                self.plan.sources.push(source);
                self.plan.sources.len()
            }
        };
        if width > PROPERTIES_MAX {
            return Err(too_many_properties());
        }
        let (slot, columns) = (width - 1, &mut self.plan.columns);
        let position = *self.positions.entry(name.to_vec()).or_insert_with(|| {
            columns.push((name.to_vec(), slot));
            columns.len() - 1
        });
        columns[position].1 = slot;
        Ok(slot)
    }
}

fn too_many_properties() -> SearchError {
    SearchError(format!("An aggregation is limited to {PROPERTIES_MAX} properties"))
}
