//! Compares random queries with a scan of the documents, while those change.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use kvorum_base::tests::seeds::run_seeds;
use kvorum_resp::value::RespValue;

use super::store::{TestStore, show, vnode_of, words};
use crate::document::Content;

const TAGS: [&str; 5] = ["red", "Rose", "blue", "sky blue", "é-1"];

/// Words and their stems.
const WORDS: [(&str, &str); 8] = [
    ("run", "run"),
    ("runs", "run"),
    ("running", "run"),
    ("cat", "cat"),
    ("cats", "cat"),
    ("cart", "cart"),
    ("fox", "fox"),
    ("öl", "öl"),
];

const SCHEMA: [(&str, &str); 6] = [
    ("g", "TAG INDEXMISSING"),
    ("n", "NUMERIC"),
    ("p", "GEO"),
    ("t", "TEXT"),
    ("u", "TEXT NOSTEM SORTABLE"),
    ("v", "VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2"),
];

#[derive(Clone, Debug)]
struct Model {
    tags: Vec<&'static str>,
    numbers: Vec<i32>,
    point: Option<(f64, f64)>,
    /// The fields `t` and `u`.
    texts: [Vec<&'static str>; 2],
    vector: Option<i32>,
}

type Predicate = Box<dyn Fn(&Model) -> bool>;

fn pick<T: Copy>(rng: &mut Rng, items: &[T]) -> T {
    items[rng.usize(..items.len())]
}

/// Near the date line, and up to the north.
fn random_point(rng: &mut Rng) -> (f64, f64) {
    (
        pick(rng, &[-1.0, 1.0]) * (180.0 - 3.0 * rng.f64()),
        pick(rng, &[-1.0, 82.0]) + 3.0 * rng.f64(),
    )
}

/// From the chord between the points.
fn distance_km(a: (f64, f64), b: (f64, f64)) -> f64 {
    let [a, b] = [a, b].map(|(x, y)| {
        let (x, y) = (x.to_radians(), y.to_radians());
        [x.cos() * y.cos(), x.sin() * y.cos(), y.sin()]
    });
    let chord = (0..3).map(|axis| (a[axis] - b[axis]).powi(2)).sum::<f64>().sqrt();
    2.0 * (chord / 2.0).asin() * 6_372.797_560_856
}

impl Model {
    fn random(rng: &mut Rng, is_json: bool) -> Model {
        let numbers = rng.usize(..=if is_json { 3 } else { 1 }).max(rng.usize(..2));
        Model {
            tags: (0..rng.usize(..3)).map(|_| pick(rng, &TAGS)).collect(),
            numbers: (0..numbers).map(|_| rng.i32(-20..20)).collect(),
            point: rng.bool().then(|| random_point(rng)),
            texts: [5, 3].map(|len| (0..rng.usize(..len)).map(|_| pick(rng, &WORDS).0).collect()),
            vector: (rng.u8(..5) > 0).then(|| rng.i32(-9..9)),
        }
    }

    fn content(&self, is_json: bool) -> Content {
        let text = |text: String| if is_json { format!("{text:?}") } else { text }.into_bytes();
        let list = |json: String, plain: String| if is_json { json } else { plain }.into_bytes();
        let words = |words: &[&str]| (!words.is_empty()).then(|| text(words.join(", the ")));
        let values = [
            self.tags.first().map(|_| list(format!("{:?}", self.tags), self.tags.join(" , "))),
            self.numbers.first().map(|it| list(format!("{:?}", self.numbers), it.to_string())),
            self.point.map(|(x, y)| text(format!("{x},{y}"))),
            words(&self.texts[0]),
            words(&self.texts[1]),
            self.vector.map(|x| match is_json {
                true => format!("[{x}]").into_bytes(),
                false => (x as f32).to_le_bytes().to_vec(),
            }),
        ];
        let fields = SCHEMA.iter().zip(values).filter_map(|(field, value)| Some((field.0, value?)));
        if !is_json {
            return Content::Hash(fields.map(|(name, value)| (name.into(), value)).collect());
        }
        let member = |(name, value)| format!("{name:?}:{}", String::from_utf8(value).unwrap());
        Content::Json(format!("{{{}}}", fields.map(member).collect::<Vec<_>>().join(",")).into())
    }

    fn distance(&self, from: i32) -> Option<i32> {
        self.vector.map(|x| (x - from).pow(2))
    }

    /// A text that sorts as the field does. `d` is the distance from `origin`.
    fn sort_text(&self, field: &str, origin: i32, is_json: bool) -> Option<String> {
        let joined = |words: &[&str], separator| words.first().map(|_| words.join(separator));
        match field {
            "n" => self.numbers.first().map(|number| (number + 500).to_string()),
            "d" => self.distance(origin).map(|distance| format!("{distance:04}")),
            "g" if is_json => self.tags.first().map(|tag| tag.to_string()),
            "g" => joined(&self.tags, " , "),
            _ => joined(&self.texts[usize::from(field == "u")], ", the "),
        }
    }
}

fn random_words(rng: &mut Rng, is_stemmed: bool) -> (String, Predicate) {
    let (prefix, fields) =
        pick(rng, &[("", 0..=1), ("@t:", 0..=0), ("@u:", 1..=1), ("@t|u:", 0..=1)].each_ref());
    let ((word, stem), (other, _)) = (pick(rng, &WORDS), pick(rng, &WORDS));
    let fields = fields.clone();
    if rng.u8(..4) == 0 {
        let has_phrase = move |model: &Model| {
            model.texts[fields.clone()].concat().array_windows().any(|pair| *pair == [word, other])
        };
        return (format!("{prefix}\"{word} {other}\""), Box::new(has_phrase));
    }
    let one_of = |text: &str, words: &[&'static str]| (text.to_owned(), words.to_vec(), None);
    let (text, words, stem) = match rng.u8(..9) {
        0 => one_of("RUN*", &["run", "runs", "running"]),
        1 => one_of("*s", &["runs", "cats"]),
        2 => one_of("*at*", &["cat", "cats"]),
        3 => one_of("%cat%", &["cat", "cats", "cart"]),
        4 => one_of("w'?l*'", &["öl"]),
        _ if is_stemmed => (word.to_uppercase(), vec![word, stem], Some(stem)),
        _ => one_of(word, &[word]),
    };
    let has_word = move |model: &Model| {
        fields.clone().any(|field| {
            let is_form = |it| field == 0 && stem.is_some_and(|stem| WORDS.contains(&(it, stem)));
            model.texts[field].iter().any(|&it| words.contains(&it) || is_form(it))
        })
    };
    (format!("{prefix}{text}"), Box::new(has_word))
}

fn random_clause(rng: &mut Rng, depth: u8, is_stemmed: bool) -> (String, Predicate) {
    match rng.u8(..if depth == 0 { 8 } else { 20 }) {
        0 | 1 => {
            let tags = [pick(rng, &TAGS), pick(rng, &TAGS)];
            let text = format!("@g:{{{}}}", tags.join("|").to_uppercase().replace('-', "\\-"));
            (text, Box::new(move |model| model.tags.iter().any(|it| tags.contains(it))))
        }
        2 => match rng.bool() {
            true => ("ismissing(@g)".into(), Box::new(|model| model.tags.is_empty())),
            false => {
                ("@g:{r*}".into(), Box::new(|it| it.tags.iter().any(|it| TAGS[..2].contains(it))))
            }
        },
        3 => {
            let (low, high) = (rng.i32(-22..5), rng.i32(-5..22));
            let text = format!("@n:[({low} {high}]");
            (text, Box::new(move |model| model.numbers.iter().any(|&it| low < it && it <= high)))
        }
        4 => {
            let (centre, km) = (random_point(rng), pick(rng, &[50.0, 200.0, 1_000.0, 9_200.0]));
            let text = format!("@p:[{} {} {km} km]", centre.0, centre.1);
            (
                text,
                Box::new(move |model| model.point.is_some_and(|it| distance_km(it, centre) <= km)),
            )
        }
        5 if rng.bool() => {
            let is_near = |model: &Model| model.distance(0).is_some_and(|it| it <= 16);
            ("@v:[VECTOR_RANGE 16 $zero]".into(), Box::new(is_near))
        }
        5..8 => random_words(rng, is_stemmed),
        8..10 => {
            let (text, matches) = random_clause(rng, depth - 1, false);
            (format!("-({text})"), Box::new(move |model| !matches(model)))
        }
        10 => (format!("~({})", random_clause(rng, depth - 1, false).0), Box::new(|_| true)),
        choice => {
            let [(a, in_a), (b, in_b)] =
                [(); 2].map(|()| random_clause(rng, depth - 1, is_stemmed));
            match choice % 2 {
                0 => (format!("({a} {b})"), Box::new(move |model| in_a(model) && in_b(model))),
                _ => (format!("({a} | {b})"), Box::new(move |model| in_a(model) || in_b(model))),
            }
        }
    }
}

struct Scenario {
    rng: Rng,
    is_json: bool,
    store: TestStore,
    models: BTreeMap<String, Model>,
    /// The keys that have changed since they were indexed.
    stale: BTreeSet<String>,
}

impl Scenario {
    fn new(seed: u64) -> Scenario {
        let mut rng = Rng::with_seed(seed);
        let is_json = rng.bool();
        let (key_type, root) = if is_json { ("JSON", "$.") } else { ("HASH", "") };
        let schema = SCHEMA.map(|(name, kind)| format!("{root}{name} AS {name} {kind}")).join(" ");
        let store = TestStore::new(&format!("ON {key_type} SCHEMA {schema}"), rng.usize(1..=4));
        Scenario { rng, is_json, store, models: BTreeMap::new(), stale: BTreeSet::new() }
    }

    fn change(&mut self, keys: usize, removed_share: f64) {
        let key = format!("k{}", self.rng.usize(..keys));
        self.models.remove(&key);
        let content = if self.rng.f64() >= removed_share {
            let model = Model::random(&mut self.rng, self.is_json);
            Some(self.models.entry(key.clone()).or_insert(model).content(self.is_json))
        } else {
            // One of these has the other type, and one fails to index.
            let hash = Content::Hash(vec![("g".into(), "red".into()), ("n".into(), "x".into())]);
            let json = Content::Json(br#"{"g":"red","n":"x"}"#.into());
            [None, None, Some(hash), Some(json)][self.rng.usize(..4)].take()
        };
        self.store.write(&key, content);
        self.stale.insert(key);
    }

    fn catch_up(&mut self) {
        std::mem::take(&mut self.stale).iter().for_each(|key| self.store.index(key));
    }

    fn clear_vnode(&mut self) {
        let vnode = vnode_of(&[self.rng.u8(..)]);
        self.models.retain(|key, _| vnode_of(key.as_bytes()) != vnode);
        self.store.keys.retain(|key, _| vnode_of(key) != vnode);
        self.store.indexes.iter_mut().for_each(|index| index.clear_vnode(vnode));
    }

    fn compare(&self, a: &str, b: &str, field: &str, origin: i32, is_descending: bool) -> Ordering {
        let [a, b] = [a, b].map(|key| {
            let text = self.models[key].sort_text(field, origin, self.is_json);
            (text, self.store.keys[key.as_bytes()].stamp.written_at, key)
        });
        let order = if is_descending { b.cmp(&a) } else { a.cmp(&b) };
        a.0.is_none().cmp(&b.0.is_none()).then(order)
    }

    /// Returns whether the query found anything.
    fn check_query(&mut self) -> bool {
        let rng = &mut self.rng;
        let (mut query, matches) = match rng.u8(..8) {
            0 => ("*".into(), Box::new(|_: &Model| true) as Predicate),
            depth => random_clause(rng, depth / 2, true),
        };
        let (origin, nearest) = (rng.i32(-9..9), (rng.u8(..4) == 0).then(|| rng.usize(..30)));
        let (mut field, mut is_descending) = (pick(rng, &["n", "n", "g", "t", "u"]), rng.bool());
        let (mut offset, count) = (pick(rng, &[0, 0, 3]), pick(rng, &[1, 4, 20, 1_000]));
        let is_stale = !self.stale.is_empty();
        if let Some(nearest) = nearest {
            query = format!("({query})=>[KNN {nearest} @v $origin AS d]");
            if is_stale || rng.bool() {
                (field, is_descending) = ("d", !is_stale && is_descending);
            }
        }
        offset *= usize::from(!is_stale);
        let direction = if is_descending { "DESC" } else { "ASC" };
        let options =
            format!("SORTBY {field} {direction} LIMIT {offset} {count} DIALECT 2 PARAMS 4");
        let blob = (origin as f32).to_le_bytes();
        let parameters: [&[u8]; 4] = [b"origin", &blob, b"zero", &[0; 4]];
        let args = [&words("FT.SEARCH i")[..], &[query.as_bytes()], &words(&options), &parameters];
        let reply = self.store.run(&args.concat()).unwrap();
        let (total, hits) = reply.as_items().unwrap().split_first().unwrap();
        let found: Vec<_> = hits.iter().step_by(2).map(show).collect();

        let is_hit =
            |model: &Model| matches(model) && (nearest.is_none() || model.vector.is_some());
        // A changed document may be missed, but if it is returned, then in its new place.
        let is_expected = |key: &String| !self.stale.contains(key) || found.contains(key);
        let mut expected: Vec<_> = self
            .models
            .keys()
            .filter(|&key| is_hit(&self.models[key]) && is_expected(key))
            .collect();
        if let Some(nearest) = nearest {
            expected.sort_by(|a, b| self.compare(a, b, "d", origin, false));
            expected.truncate(nearest);
        }
        expected.sort_by(|a, b| self.compare(a, b, field, origin, is_descending));
        let page: Vec<_> = expected.iter().skip(offset).take(count).map(|it| it.as_str()).collect();
        assert_eq!(found, page, "{query} {options}");
        if !is_stale || count == 1_000 && nearest.is_none() {
            assert_eq!(*total, RespValue::Integer(expected.len() as i64), "{query} {options}");
        }
        for [key, fields] in hits.as_chunks().0 {
            let fields = fields.as_items().unwrap().as_chunks::<2>().0;
            for (name, value) in
                self.store.keys[key.as_bytes().unwrap()].content.clone().into_fields()
            {
                assert!(fields.contains(&[RespValue::bulk(name), RespValue::bulk(value)]));
            }
        }
        !found.is_empty()
    }
}

#[test]
fn search_while_documents_change_equals_a_scan() {
    let (mut queries, mut answered) = (0, 0);
    run_seeds("search::tests::brute_force", 24, |seed| {
        let mut scenario = Scenario::new(seed);
        let keys = pick(&mut scenario.rng, &[8, 60, 600]);
        for removed_share in [0.0, 0.2, 0.9, 0.1] {
            (0..keys).for_each(|_| scenario.change(keys, removed_share));
            scenario.catch_up();
            scenario.clear_vnode();
            for query in 0..40 {
                if query >= 25 {
                    (0..=keys / 30).for_each(|_| scenario.change(keys, 0.3));
                }
                answered += usize::from(scenario.check_query());
                queries += 1;
            }
        }
        Ok(())
    });
    assert!(answered > queries / 3, "{answered} of {queries} queries have found something");
}
