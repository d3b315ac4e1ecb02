//! The options of a VECTOR field, and the vectors that fit them.

use half::{bf16, f16};
use kvorum_resp::reply::Reply;

use super::distance::Metric;
use super::quantize::{Quantization, quantize};
use crate::arguments::{Arguments, quoted, unsupported};
use crate::error::SearchError;

const DIMENSIONS_MAX: usize = 32_768;

/// The type of a vector's components. All are little-endian.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FloatType {
    Float32,
    Float64,
    Float16,
    Bfloat16,
}

impl FloatType {
    const ALL: [FloatType; 4] = [Self::Float32, Self::Float64, Self::Float16, Self::Bfloat16];

    fn name(self) -> &'static str {
        match self {
            Self::Float32 => "FLOAT32",
            Self::Float64 => "FLOAT64",
            Self::Float16 => "FLOAT16",
            Self::Bfloat16 => "BFLOAT16",
        }
    }

    fn size(self) -> usize {
        match self {
            Self::Float32 => 4,
            Self::Float64 => 8,
            Self::Float16 | Self::Bfloat16 => 2,
        }
    }

    /// The `_const` conversions never use the processor's, so that all replicas round alike.
    fn encode(self, number: f64, out: &mut Vec<u8>) {
        match self {
            Self::Float32 => out.extend((number as f32).to_le_bytes()),
            Self::Float64 => out.extend(number.to_le_bytes()),
            Self::Float16 => out.extend(f16::from_f32_const(number as f32).to_le_bytes()),
            Self::Bfloat16 => out.extend(bf16::from_f32_const(number as f32).to_le_bytes()),
        }
    }

    /// Widens the components, which loses nothing.
    #[inline(always)]
    pub(super) fn decode(self, blob: &[u8], out: &mut [f64]) {
        #[inline(always)]
        fn each<const N: usize>(blob: &[u8], out: &mut [f64], widen: impl Fn([u8; N]) -> f64) {
            for (number, bytes) in out.iter_mut().zip(blob.as_chunks().0) {
                *number = widen(*bytes);
            }
        }
        match self {
            Self::Float32 => each(blob, out, |bytes| f32::from_le_bytes(bytes).into()),
            Self::Float64 => each(blob, out, f64::from_le_bytes),
            Self::Float16 => each(blob, out, |bytes| f16::from_le_bytes(bytes).to_f64_const()),
            Self::Bfloat16 => each(blob, out, |bytes| bf16::from_le_bytes(bytes).to_f64_const()),
        }
    }

    /// Rounds a distance to the precision in which Redis reports it. The sign of a NaN depends on
    /// the processor, so it is dropped.
    #[inline(always)]
    pub(super) fn round(self, distance: f64) -> f64 {
        match self {
            _ if distance.is_nan() => f64::NAN.abs(),
            Self::Float64 => distance,
            _ => (distance as f32).into(),
        }
    }
}

/// The options of an HNSW graph. FT.INFO reports them, but no graph is built.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct GraphOptions {
    m: i64,
    ef_construction: i64,
}

/// The options of a VECTOR field.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct VectorSpec {
    pub(super) float_type: FloatType,
    pub(super) dimensions: usize,
    pub(super) metric: Metric,
    graph: Option<GraphOptions>,
}

/// A vector of a document or a query.
#[derive(Clone, Debug)]
pub(crate) struct Vector {
    pub(super) blob: Vec<u8>,
    pub(super) codes: Vec<i8>,
    pub(super) quantization: Quantization,
}

impl VectorSpec {
    /// Parses the arguments from FLAT or HNSW on. Also returns how many it used.
    pub(crate) fn parse(args: &[&[u8]]) -> Result<(VectorSpec, usize), SearchError> {
        refuse(args.first().copied(), &["SVS-VAMANA"])?;
        let algorithm = choice(args.first().copied(), ["FLAT", "HNSW"], |name| name)
            .map_err(|why| bad_argument("algorithm", why))?;
        let count = at_least(args.get(1).copied(), 0_i64)
            .map_err(|why| bad_argument("number of parameters", why))? as usize;
        if !count.is_multiple_of(2) {
            return Err(SearchError(format!(
                "Bad number of arguments for vector similarity index: got {count} but expected \
                 even number as algorithm parameters (should be submitted as named arguments)"
            )));
        }
        let options = &args[2..][..count.min(args.len() - 2)];
        let mut graph =
            (algorithm == "HNSW").then_some(GraphOptions { m: 16, ef_construction: 200 });
        let (mut float_type, mut dimensions, mut metric) = (None, None, None);
        for option in options.chunks(2) {
            let value = option.get(1).copied();
            let bad = |name| move |why| bad_argument(&format!("{algorithm} index {name}"), why);
            match (&option[0].to_ascii_uppercase()[..], &mut graph) {
                (b"TYPE", _) => {
                    refuse(value, &["INT8", "UINT8"])?;
                    let chosen = choice(value, FloatType::ALL, FloatType::name);
                    float_type = Some(chosen.map_err(bad("type"))?);
                }
                (b"DIM", _) => {
                    dimensions = Some(at_least(value, 1_i64).map_err(bad("dim"))? as usize)
                }
                (b"DISTANCE_METRIC", _) => {
                    metric = Some(choice(value, Metric::ALL, Metric::name).map_err(bad("metric"))?);
                }
                (b"INITIAL_CAP", _) => _ = at_least(value, 0_i64).map_err(bad("initial cap"))?,
                (b"BLOCK_SIZE", None) => _ = at_least(value, 1_i64).map_err(bad("blocksize"))?,
                (b"M", Some(graph)) => graph.m = at_least(value, 1).map_err(bad("m"))?,
                (b"EF_CONSTRUCTION", Some(graph)) => {
                    graph.ef_construction = at_least(value, 1).map_err(bad("efConstruction"))?;
                }
                (b"EF_RUNTIME", Some(_)) => _ = at_least(value, 1_i64).map_err(bad("efRuntime"))?,
                (b"EPSILON", Some(_)) => _ = at_least(value, 0.0).map_err(bad("epsilon"))?,
                _ => {
                    let name = quoted(option[0]);
                    return Err(SearchError(format!(
                        "Bad arguments for algorithm {algorithm}: {name}"
                    )));
                }
            }
        }
        if options.len() < count {
            let given = options.len();
            return Err(SearchError(format!("Expected {count} parameters but got {given}")));
        }
        let missing = |name| {
            SearchError(format!(
                "Missing mandatory parameter: cannot create {algorithm} index without specifying \
                 {name} argument"
            ))
        };
        let spec = VectorSpec {
            float_type: float_type.ok_or_else(|| missing("TYPE"))?,
            dimensions: dimensions.ok_or_else(|| missing("DIM"))?,
            metric: metric.ok_or_else(|| missing("DISTANCE_METRIC"))?,
            graph,
        };
        if spec.dimensions > DIMENSIONS_MAX {
            return Err(SearchError(format!("A vector has at most {DIMENSIONS_MAX} dimensions")));
        }
        Ok((spec, 2 + count))
    }

    /// Whether the field was declared as HNSW.
    pub(crate) fn is_hnsw(&self) -> bool {
        self.graph.is_some()
    }

    /// How many pairs [`Self::write_info`] writes.
    pub(crate) fn info_pairs(&self) -> usize {
        if self.is_hnsw() { 6 } else { 4 }
    }

    /// Writes the names and values that follow the field's type in FT.INFO.
    pub(crate) fn write_info(&self, out: &mut Reply) {
        out.simple("algorithm");
        out.simple(if self.is_hnsw() { "HNSW" } else { "FLAT" });
        out.simple("data_type");
        out.simple(self.float_type.name());
        out.simple("dim");
        out.integer(self.dimensions as i64);
        out.simple("distance_metric");
        out.simple(self.metric.name());
        if let Some(graph) = self.graph {
            out.simple("M");
            out.integer(graph.m);
            out.simple("ef_construction");
            out.integer(graph.ef_construction);
        }
    }

    /// The bytes of one vector.
    pub(crate) fn blob_size(&self) -> usize {
        self.dimensions * self.float_type.size()
    }

    /// The vector in a hash field or a parameter, unless its size is wrong.
    #[expect(clippy::wrong_self_convention)]
    pub(crate) fn from_blob(&self, blob: &[u8]) -> Option<Vector> {
        (blob.len() == self.blob_size()).then(|| {
            let (codes, quantization) =
                quantize(&self.components(blob), i8::MAX.into(), |c| c as i8);
            Vector { blob: blob.to_vec(), codes, quantization }
        })
    }

    /// The vector in a JSON array, unless its length is wrong.
    #[expect(clippy::wrong_self_convention)]
    pub(crate) fn from_numbers(&self, numbers: &[f64]) -> Option<Vector> {
        let mut blob = Vec::with_capacity(self.blob_size());
        numbers.iter().for_each(|&number| self.float_type.encode(number, &mut blob));
        self.from_blob(&blob)
    }

    pub(super) fn components(&self, blob: &[u8]) -> Vec<f64> {
        let mut components = vec![0.0; self.dimensions];
        self.float_type.decode(blob, &mut components);
        components
    }
}

const NO_ARGUMENT: &str = "Expected an argument, but none provided";

fn bad_argument(what: &str, why: &str) -> SearchError {
    SearchError(format!("Bad arguments for vector similarity {what}: {why}"))
}

/// Names what only later versions of Redis have.
fn refuse(arg: Option<&[u8]>, names: &[&str]) -> Result<(), SearchError> {
    Arguments::new(arg.as_slice()).accept_any(names).map_or(Ok(()), |name| Err(unsupported(name)))
}

fn choice<T: Copy, const N: usize>(
    arg: Option<&[u8]>,
    choices: [T; N],
    name: fn(T) -> &'static str,
) -> Result<T, &'static str> {
    let arg = arg.ok_or(NO_ARGUMENT)?;
    let is_named = |choice: &T| arg.eq_ignore_ascii_case(name(*choice).as_bytes());
    choices.into_iter().find(is_named).ok_or("Unknown argument")
}

fn at_least<T: std::str::FromStr + PartialOrd>(
    arg: Option<&[u8]>,
    least: T,
) -> Result<T, &'static str> {
    let text = str::from_utf8(arg.ok_or(NO_ARGUMENT)?).unwrap_or_default();
    let number: T = text.parse().map_err(|_| "Could not convert argument to expected type")?;
    if number >= least { Ok(number) } else { Err("Value is outside acceptable bounds") }
}
