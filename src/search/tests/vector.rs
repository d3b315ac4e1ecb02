//! The vector column, compared with a brute force.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use fastrand::Rng;
use half::{bf16, f16};
use kvorum_base::id::VnodeId;
use roaring::RoaringBitmap;

use crate::document::StoredDocument;
use crate::error::SearchError;
use crate::scope::{HashFields, QueryScope};
use crate::vector::column::VectorColumn;
use crate::vector::distance::compare_distances;
use crate::vector::spec::VectorSpec;

const TYPES: [&str; 4] = ["FLOAT32", "FLOAT64", "FLOAT16", "BFLOAT16"];
const METRICS: [&str; 3] = ["L2", "IP", "COSINE"];

#[derive(Default)]
struct ScanScope {
    threads: usize,
    is_late: bool,
    parts_run: AtomicUsize,
}

impl QueryScope for ScanScope {
    fn vnodes(&self) -> &[VnodeId] {
        &[]
    }

    fn load(
        &self,
        _: VnodeId,
        _: &[u8],
        _: HashFields<'_>,
    ) -> Result<Option<StoredDocument>, SearchError> {
        Ok(None)
    }

    fn check_deadline(&self) -> Result<(), SearchError> {
        if self.is_late { Err(SearchError::new("late")) } else { Ok(()) }
    }

    fn threads(&self) -> usize {
        self.threads
    }

    fn run_parallel(&self, count: usize, part: &(dyn Fn(usize) + Sync)) {
        self.parts_run.fetch_add(count, Ordering::Relaxed);
        std::thread::scope(|threads| (0..count).for_each(|n| _ = threads.spawn(move || part(n))));
    }
}

fn parse(args: &str) -> Result<(VectorSpec, usize), SearchError> {
    VectorSpec::parse(&args.split(' ').map(str::as_bytes).collect::<Vec<_>>())
}

fn spec(float_type: &str, dimensions: usize, metric: &str) -> VectorSpec {
    parse(&format!("FLAT 6 TYPE {float_type} DIM {dimensions} DISTANCE_METRIC {metric}")).unwrap().0
}

/// The distance in a column of this one vector, where no bound can rule it out.
fn distance(spec: &VectorSpec, query: &[f64], vector: &[f64]) -> f64 {
    let mut column = VectorColumn::new(spec);
    column.insert(0, vec![spec.from_numbers(vector).unwrap()]);
    let query = spec.from_numbers(query).unwrap();
    column.nearest(&query, 1, &RoaringBitmap::from([0]), &ScanScope::default()).unwrap()[0].1
}

fn bits(found: &[(u32, f64)]) -> Vec<(u32, u64)> {
    found.iter().map(|&(id, distance)| (id, distance.to_bits())).collect()
}

fn uniform(rng: &mut Rng, dimensions: usize) -> Vec<f64> {
    (0..dimensions).map(|_| rng.f64() * 2.0 - 1.0).collect()
}

/// Many are equal or close to `centre`, so that the bounds decide.
fn awkward_vector(rng: &mut Rng, centre: &[f64], scale: f64) -> Vec<f64> {
    let mut vector = uniform(rng, centre.len());
    let spread = 0.1_f64.powi(rng.i32(0..9));
    let special = [f64::NAN, f64::INFINITY, f64::NEG_INFINITY, 1e300, 3e38, 1e-44, 5e-324, -0.0];
    match rng.u8(..16) {
        0 => vector.fill(0.0),
        1 => vector[rng.usize(..centre.len())] = rng.choice(special).unwrap(),
        2 => vector.iter_mut().for_each(|x| *x *= 10_f64.powi(rng.i32(-40..40))),
        // These have exact codes, so that only the allowance for rounding keeps the bound valid.
        3..6 => vector.iter_mut().for_each(|x| *x = x.round()),
        6..8 => vector.copy_from_slice(centre),
        8..13 => vector.iter_mut().zip(centre).for_each(|(x, centre)| *x = centre + *x * spread),
        _ => {}
    }
    vector.iter().map(|x| x * scale).collect()
}

#[test]
fn search_of_awkward_vectors_equals_a_brute_force() {
    for seed in 0..600 {
        let rng = &mut Rng::with_seed(seed);
        let dimensions = rng.choice([1, 2, 3, 16, 37, 130]).unwrap();
        let spec = spec(TYPES[seed as usize % 4], dimensions, METRICS[seed as usize % 3]);
        let scale = rng
            .choice([1.0, 1.0, 1.0, 1e-4, 300.0, 1e-24, 1e-42, 1e19, 1e24, 1e-160, 1e153])
            .unwrap();
        let centre = uniform(rng, dimensions);
        let (mut column, mut model) = (VectorColumn::new(&spec), BTreeMap::new());
        for _ in 0..150 {
            let id = rng.u32(..100);
            let count = rng.choice([0, 1, 1, 1, 1, 3]).unwrap();
            let vectors: Vec<_> = (0..count).map(|_| awkward_vector(rng, &centre, scale)).collect();
            column.insert(id, vectors.iter().map(|it| spec.from_numbers(it).unwrap()).collect());
            model.insert(id, vectors);
        }
        for share in [1.0, 1.0, 0.9, 0.5, 0.04] {
            let query = awkward_vector(rng, &centre, scale);
            let among: RoaringBitmap = (0..110).filter(|_| rng.f64() < share).collect();
            let nearest_of = |id| {
                let distances = model.get(&id)?.iter().map(|it| distance(&spec, &query, it));
                Some((id, distances.min_by(|a, b| compare_distances(*a, *b))?))
            };
            let mut all: Vec<_> = among.iter().filter_map(nearest_of).collect();
            all.sort_by(|a, b| compare_distances(a.1, b.1));
            let (query, scope) = (spec.from_numbers(&query).unwrap(), ScanScope::default());
            for k in [1, 2, 7, 30, 200] {
                let limit = all.get(k - 1).map_or(f64::NAN, |it| it.1);
                let mut expected = all.clone();
                expected.retain(|it| compare_distances(it.1, limit).is_le());
                let found = column.nearest(&query, k, &among, &scope).unwrap();
                assert_eq!(bits(&found), bits(&expected), "seed {seed}, k {k}");
                expected.retain(|it| it.1 <= limit);
                let found = column.within(&query, limit, &among, &scope).unwrap();
                assert_eq!(bits(&found), bits(&expected), "seed {seed}, radius {limit}");
            }
        }
    }
}

#[test]
fn distance_of_each_type_and_metric_follows_its_formula() {
    let rng = &mut Rng::with_seed(1);
    let roundings: [fn(f64) -> f64; 4] = [
        |x| (x as f32).into(),
        |x| x,
        |x| f16::from_f32(x as f32).into(),
        |x| bf16::from_f32(x as f32).into(),
    ];
    for (float_type, round) in TYPES.into_iter().zip(roundings) {
        for dimensions in [1, 15, 16, 17, 384] {
            let (a, b) = (uniform(rng, dimensions), uniform(rng, dimensions));
            let dot = |a: &[f64], b: &[f64]| -> f64 {
                a.iter().zip(b).map(|(&a, &b)| round(a) * round(b)).sum()
            };
            let (ab, aa, bb) = (dot(&a, &b), dot(&a, &a), dot(&b, &b));
            let expected = [aa + bb - 2.0 * ab, 1.0 - ab, 1.0 - ab / (aa * bb).sqrt()];
            for (metric, expected) in METRICS.into_iter().zip(expected) {
                let found = distance(&spec(float_type, dimensions, metric), &a, &b);
                assert!(
                    (found - expected).abs() < 1e-7 * (1.0 + expected.abs()),
                    "{float_type} {metric}"
                );
            }
            assert_eq!(distance(&spec(float_type, dimensions, "COSINE"), &a, &a), 0.0);
        }
    }
}

/// Replicas of different versions and processors must agree to the bit.
#[test]
fn distance_of_fixed_vectors_has_fixed_bits() {
    let vector =
        |step: u32| (0..100).map(|n| f64::from(n * step % 101) / 7.0 - 6.0).collect::<Vec<_>>();
    let found = METRICS.map(|it| distance(&spec("FLOAT64", 100, it), &vector(13), &vector(29)));
    assert_eq!(found, [3395.795918367347, -154.28571428571425, 0.9162040992320596]);
    let undefined = distance(&spec("FLOAT32", 2, "COSINE"), &[1.0, 1.0], &[0.0, 0.0]);
    assert!(undefined.is_nan() && undefined.is_sign_positive());
}

#[test]
fn codes_of_the_most_dimensions_do_not_overflow() {
    let spec = spec("FLOAT32", 32_768, "IP");
    let constant = |value| spec.from_numbers(&vec![value; 32_768]).unwrap();
    let mut column = VectorColumn::new(&spec);
    for (id, value) in (0..).zip([-1.0, 0.5, 1.0]) {
        column.insert(id, vec![constant(value)]);
    }
    let found = column.nearest(&constant(1.0), 1, &(0..3).collect(), &ScanScope::default());
    assert_eq!(found.unwrap(), [(2, -32_767.0)]);
}

#[test]
fn long_scan_on_several_threads_finds_the_same_and_memory_returns() {
    let (spec, rng) = (spec("FLOAT32", 8, "L2"), &mut Rng::with_seed(2));
    let count = 270_000;
    let mut column = VectorColumn::new(&spec);
    let mut vectors: Vec<_> =
        (0..1000).map(|_| spec.from_numbers(&uniform(rng, 8)).unwrap()).collect();
    let query = vectors.pop().unwrap();
    (0..count).for_each(|id| column.insert(id, vec![vectors[id as usize % 999].clone()]));
    let among = (0..count).collect();
    let expected = column.nearest(&query, 300, &among, &ScanScope::default()).unwrap();
    assert!((540..=542).contains(&expected.len()), "all copies of two vectors");
    let scope = ScanScope { threads: 8, ..ScanScope::default() };
    assert_eq!(column.nearest(&query, 300, &among, &scope).unwrap(), expected);
    assert_eq!(scope.parts_run.into_inner(), 2);
    for (threads, among) in [(1, &among), (8, &among), (1, &RoaringBitmap::from([7]))] {
        let late = ScanScope { threads, is_late: true, ..ScanScope::default() };
        assert_eq!(column.nearest(&query, 1, among, &late), Err(SearchError::new("late")));
    }

    let full = column.memory();
    let kept: RoaringBitmap = expected.iter().map(|it| it.0).collect();
    (&among - &kept).iter().for_each(|id| column.remove(id));
    assert!(column.memory() < full / 100);
    assert_eq!(column.nearest(&query, 300, &among, &ScanScope::default()).unwrap(), expected);
    kept.iter().for_each(|id| column.remove(id));
    assert_eq!(column.memory(), 0);
}

#[test]
fn options_are_checked_like_those_of_redis() {
    let base = "TYPE FLOAT16 DIM 2 DISTANCE_METRIC L2";
    let (spec, used) = parse(&format!("hnsw 10 {base} m 4 EPSILON 0.1 next")).unwrap();
    assert_eq!((spec.blob_size(), spec.is_hnsw(), used), (4, true, 12));
    assert!(spec.from_blob(&[0; 5]).is_none() && spec.from_numbers(&[1.0]).is_none());
    for (args, error) in [
        ("SVS-VAMANA 6 $", "SVS-VAMANA is not supported"),
        ("TREE 6 $", "algorithm: Unknown argument"),
        ("FLAT", "number of parameters: Expected an argument"),
        ("FLAT 5 $", "got 5 but expected even number"),
        ("FLAT 8 $", "Expected 8 parameters but got 6"),
        ("FLAT 4 $", "without specifying DISTANCE_METRIC"),
        ("FLAT 8 $ M 4", "Bad arguments for algorithm FLAT: M"),
        ("HNSW 8 $ M x", "HNSW index m: Could not convert"),
        ("FLAT 8 $ DIM 0", "FLAT index dim: Value is outside"),
        ("FLAT 8 $ DIM 32769", "at most 32768 dimensions"),
        ("FLAT 8 $ TYPE INT8", "INT8 is not supported"),
    ] {
        let found = parse(&args.replace('$', base)).unwrap_err().0;
        assert!(found.contains(error), "{args}: {found}");
    }
}
