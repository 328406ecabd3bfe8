use super::random::Random;
use super::*;

#[test]
fn ids_print_and_parse_back() {
    let id = ClusterId::random().expect("random");
    assert_eq!(id.to_string().parse(), Ok(id));
    assert_eq!("AA".parse::<ClusterId>(), Err(ParseIdError));
    assert_eq!("A".repeat(32).parse::<ClusterId>(), Err(ParseIdError), "upper case is not canonical");
}

#[test]
fn log_ids_order_by_term_first() {
    assert!(LogId::new(2, 1) > LogId::new(1, 9));
    assert!(LogId::new(2, 2) > LogId::new(2, 1));
}

#[test]
fn it_is_splitmix64() {
    let mut random = Random::new(1_234_567);
    let published = [
        6_457_827_717_110_365_317,
        3_203_168_211_198_807_973,
        9_817_491_932_198_370_423,
        4_593_380_528_125_082_431,
        16_408_922_859_458_223_821,
    ];
    assert_eq!(published.map(|_| random.next()), published);
    let mut random = Random::new(0);
    let first = [random.next(), random.next()];
    assert_eq!(first, [0xe220_a839_7b1d_cdaf, 0x6e78_9e6a_a1b9_65f4]);
}

#[test]
fn numbers_are_between_their_bounds_and_reach_both() {
    let mut random = Random::new(7);
    let drawn: Vec<_> = (0..1000).map(|_| random.between(10, 14)).collect();
    assert_eq!(drawn.iter().min(), Some(&10));
    assert_eq!(drawn.iter().max(), Some(&13));
    assert_eq!((random.between(5, 5), random.between(5, 4)), (5, 5));
}
