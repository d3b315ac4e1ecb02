//! The expressions of APPLY and FILTER.

use fastrand::Rng;

use super::store::{TestStore, hash, show, words};

fn store() -> TestStore {
    let mut store = TestStore::new("SCHEMA n NUMERIC", 1);
    store.put("k", hash(&[("n", "3"), ("a-b", "1,0")]));
    store
}

/// The value, or `Err` with the error.
fn evaluate(store: &TestStore, expression: &[u8]) -> Result<String, String> {
    let load = words("FT.AGGREGATE i * LOAD 3 n a-b none APPLY");
    let reply = store.run(&[&load[..], &[expression, b"AS", b"y"]].concat());
    let reply = show(&reply.map_err(|error| error.0)?);
    Ok(reply["[1 [n 3 a-b 1,0 y ".len()..reply.len() - 2].to_owned())
}

#[track_caller]
fn check(cases: &[(&str, &str)]) {
    let store = store();
    for &(expression, expected) in cases {
        let (Ok(found) | Err(found)) = evaluate(&store, expression.as_bytes());
        assert_eq!(found, expected, "{expression}");
    }
}

#[test]
fn operators_have_the_precedence_of_redis() {
    check(&[
        ("1 + 2*3 - 8/2/2", "5"),
        ("@n-1", "2"),
        ("2*3^2", "18"),
        ("2^3^2", "512"),
        ("-2^2", "4"),
        ("-@n^2", "-9"),
        ("-7.5 % 3", "-1"),
        ("1 || 0 && 0", "1"),
        ("!2 == 1", "1"),
        ("!0 && 0", "0"),
        ("(1 < 2) < 3", "1"),
        ("1 < 2 < 3", "Syntax error at offset 6 near '< 3'"),
    ]);
}

#[test]
fn values_convert_as_in_redis() {
    check(&[
        ("1/3", "0.333333333333"),
        ("1e+20", "1e+20"),
        ("-1/0 == -inf", "1"),
        ("5 % 0.5", "nan"),
        ("'3' + 1", "4"),
        ("'10' < 9", "0"),
        ("'10' < \"9\"", "1"),
        ("'a' == 1", "0"),
        ("NULL < 0", "1"),
        (r"'a\'b\n'", r"a'b\n"),
        ("exists(@none) && @none", "0"),
        ("'' + 1", "Could not convert value to a number"),
        ("'a' < 1", "Error converting string 'a' to number"),
    ]);
}

#[test]
fn functions_give_the_results_of_redis() {
    check(&[
        ("ABS(-2) + ceil(0.5) + floor(1.5) + sqrt('4') + log2(8) + log(exp(1))", "10"),
        ("sqrt('a')", "nan"),
        ("format('%s%%%s%s', upper('àb'), lower(1), strlen('àb'))", "àB%(null)3"),
        ("startswith('ab', 'a') + contains('aaa', 'aa') + contains('abc', '')", "7"),
        ("substr('hello', 1, 2)", "el"),
        ("substr('hello', -3, -1)", "ll"),
        ("substr('hello', -inf, inf)", ""),
        ("split('a, b,,c ')", "[a b c]"),
        ("split('xax;b', ';', 'x')", "[a b]"),
        ("to_str(to_number('1.50'))", "1.5"),
        (r"geodistance(@a\-b, 2, 3)", "351712.37"),
        ("geodistance(1, 2, '2 3')", "157221.9"),
        ("strlen(1)", "Invalid type for argument 0 in function 'strlen'. Expected string"),
        ("abs()", "Invalid arguments for function 'abs'"),
        ("matched_terms()", "The function matched_terms is not supported"),
    ]);
}

#[test]
fn time_functions_use_utc() {
    check(&[
        ("timefmt(1700000000)", "2023-11-14T22:13:20Z"),
        ("timefmt(1700000000, '%c')", "Tue Nov 14 22:13:20 2023"),
        ("parsetime('2023-11-14T22:13:20Z', '%FT%TZ')", "1700000000"),
        ("parsetime('2023', '%Y')", "1672444800"),
        ("parsetime('x', '%Y')", "nil"),
        ("minute(1700000000.5)", "1699999980"),
        ("hour(1700000000)", "1699999200"),
        ("day(1700000000)", "1699920000"),
        ("month(1700000000)", "1698796800"),
        ("dayofweek(1700000000)", "2"),
        ("dayofmonth(1700000000)", "14"),
        ("dayofyear(1700000000)", "317"),
        ("monthofyear(1700000000)", "10"),
        ("year(1700000000)", "2023"),
        ("year(-1)", "nil"),
        ("year(1e15)", "nil"),
    ]);
}

#[test]
fn nesting_is_limited_but_a_long_chain_is_not() {
    let store = store();
    for opening in ["(", "!", "-", "abs(", "2^"] {
        let error = evaluate(&store, opening.repeat(100_000).as_bytes()).unwrap_err();
        assert!(error.starts_with("The expression is nested too deeply at offset"), "{error}");
    }
    let deepest = format!("{}1{}", "abs(".repeat(127), ")".repeat(127));
    check(&[(&deepest, "1"), (&format!("{}0", "1*1+".repeat(100_000)), "100000")]);
}

fn random_expression(rng: &mut Rng, depth: u32) -> String {
    let mut pick = |list: &'static str| *rng.choice(&list.split(' ').collect::<Vec<_>>()).unwrap();
    let operator = pick("+ - * / % ^ == != < <= > >= && ||");
    let function = pick(
        "abs log minute month dayofyear timefmt parsetime lower strlen startswith contains substr \
         format split to_number to_str geodistance exists ! -",
    );
    let atom = pick(
        "0 -1 2.5 1e308 -9223372036854775808 253402207200 inf NULL @n @none '' 'é' '1,2' '%s' '%' \
         '%255Y%-' '%G%V%u' '%s%Q' '9999123' '%999999999999f' '%j%y%:::z' '%I%p%N'",
    );
    match rng.u8(..4) {
        _ if depth == 0 => atom.to_owned(),
        0 => atom.to_owned(),
        1 => {
            let [left, right] = [(); 2].map(|()| random_expression(rng, depth - 1));
            format!("({left}){operator}{right}")
        }
        _ => {
            let args: Vec<_> =
                (0..rng.usize(1..4)).map(|_| random_expression(rng, depth - 1)).collect();
            format!("{function}({})", args.join(","))
        }
    }
}

#[test]
fn random_and_damaged_expressions_give_a_value_or_an_error() {
    let (store, rng) = (store(), &mut Rng::with_seed(4));
    let (mut values, mut syntax_errors) = (0, 0);
    for round in 0..60_000 {
        let mut text = random_expression(rng, 1 + round % 3).into_bytes();
        for _ in 0..rng.usize(..4).saturating_sub(1) {
            let at = rng.usize(..=text.len());
            match rng.u8(..3) {
                0 => text.truncate(at),
                1 => text.insert(at, rng.u8(..)),
                _ => text.insert(at, *rng.choice(b"\\'\"()@,.e- ").unwrap()),
            }
        }
        match evaluate(&store, &text) {
            Ok(_) => values += 1,
            Err(error) => syntax_errors += usize::from(error.starts_with("Syntax error")),
        }
    }
    assert!(values > 10_000 && syntax_errors > 10_000, "{values}, {syntax_errors}");
}
