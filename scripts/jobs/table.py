"""Every job: its script in tests/jobs, what it is installed from, and what the server must know."""

from dataclasses import dataclass

# Commands that stand for a part of Redis.
MESSAGES = "subscribe"
STREAMS = "xadd"
GROUPS = "xreadgroup"
SEARCH = "ft.search"


@dataclass(frozen=True)
class Job:
    name: str
    # Below tests/jobs, with the kind of the job if it has several.
    script: str
    # Debian's packages, beside what the script's folder asks for.
    debian: str = ""
    # Commands without which it cannot succeed.
    needs: tuple[str, ...] = ()
    # Whether it goes on while nodes are killed. Others are done at their first lost connection.
    endures: bool = False
    # Whether only level `linear` promises its checks while nodes fail or change.
    is_strict: bool = False
    # For what cannot live with the others' libraries.
    requirements: str = "requirements.txt"


PHP = "php-cli php-redis"
LARAVEL = (
    f"{PHP} php-predis php-illuminate-redis php-illuminate-queue php-illuminate-cache "
    "php-illuminate-events php-illuminate-container php-illuminate-encryption"
)

SYMFONY = f"{PHP} php-symfony-lock php-symfony-cache php-symfony-rate-limiter"

JOBS = (
    Job("redis-py", "python/by_hand.py units"),
    Job("redis-py-messages", "python/by_hand.py messages", needs=(MESSAGES,)),
    Job("redis-py-groups", "python/by_hand.py groups", needs=(GROUPS,)),
    Job("redis-py-lock", "python/locks.py redis-py", endures=True),
    Job("python-redis-lock", "python/locks.py python-redis-lock", endures=True),
    Job("redis-py-exclusion", "python/exclusion.py", endures=True, is_strict=True),
    Job("limits", "python/limits_job.py"),
    Job("flask-starlette-sessions", "python/web_sessions.py"),
    Job("django-cache", "python/django_cache.py builtin"),
    Job("django-redis", "python/django_cache.py django-redis"),
    Job("django-channels", "python/channels_layer.py core"),
    Job("django-channels-pubsub", "python/channels_layer.py pubsub", needs=(MESSAGES,)),
    Job("huey", "python/huey_job.py", endures=True),
    Job("dramatiq", "python/dramatiq_job.py", endures=True),
    Job("arq", "python/arq_job.py", requirements="arq.txt", endures=True),
    Job("rq", "python/rq_job.py", needs=(STREAMS,)),
    Job("celery", "python/celery_broker.py", needs=(MESSAGES,), endures=True),
    Job("celery-results", "python/celery_results.py", needs=(MESSAGES,)),
    Job(
        "langgraph",
        "python/langgraph_job.py",
        requirements="langgraph.txt",
        needs=(SEARCH,),
        endures=True,
    ),
    Job("redis-exporter", "python/exporter.py", "prometheus-redis-exporter"),
    Job("redlock", "node/redlock.mjs", endures=True),
    Job("node-limits", "node/limits.mjs"),
    Job("express-session", "node/express_session.mjs"),
    Job("node-resque", "node/resque.mjs", endures=True),
    Job("bee-queue", "node/bee_queue.mjs", needs=(MESSAGES,), endures=True),
    Job("bull", "node/bull.mjs", needs=(MESSAGES,), endures=True),
    Job("bullmq", "node/bullmq.mjs", needs=(STREAMS,), endures=True),
    Job("node-consumer-group", "node/consumer_group.mjs", needs=(GROUPS,), endures=True),
    Job("socket.io", "node/socketio.mjs classic", needs=(MESSAGES,)),
    Job("socket.io-sharded", "node/socketio.mjs sharded", needs=("ssubscribe",)),
    Job("socket.io-streams", "node/socketio.mjs streams", needs=(MESSAGES, STREAMS)),
    Job("sidekiq", "ruby/sidekiq.rb", "ruby ruby-sidekiq ruby-redis-namespace", endures=True),
    Job("rails-cache", "ruby/rails_cache.rb", "ruby ruby-activesupport ruby-redis"),
    Job("php-session", "php/session.php", PHP),
    Job("laravel-predis", "php/laravel.php predis", LARAVEL, endures=True),
    Job("laravel-phpredis", "php/laravel.php phpredis", LARAVEL, endures=True),
    Job("symfony", "php/symfony.php", SYMFONY),
    Job(
        "symfony-messenger",
        "php/symfony.php messages",
        f"{SYMFONY} php-symfony-redis-messenger",
        needs=(GROUPS,),
    ),
    Job("gorilla-sessions", "go/sessions.go", "golang-go golang-github-boj-redistore-dev"),
    Job("rusty-sidekiq", "rust/examples/sidekiq.rs"),
)
