"""Conversion of Compose settings that depend on several parts of a file."""

import pytest

from swarmlet.api import pb
from swarmlet.compose.yaml_loader import ComposeError
from tests.unit.compose.compose_files import a_stack


def test_a_service_is_created_after_dependencies_that_must_be_healthy() -> None:
    stack = a_stack(
        """
        services:
          api:
            image: a
            depends_on:
              db: {condition: service_healthy}
              seed: {condition: service_completed_successfully}
          db: {image: a, depends_on: [api]}
          seed: {image: a, deploy: {mode: replicated-job}, depends_on: {db: {condition: service_healthy}}}
          web:
            image: a
            depends_on:
              api: {condition: service_started}
              gone: {condition: service_healthy, required: false}
        """
    )

    assert [*stack.services] == ["db", "web", "seed", "api"]
    assert stack.needs == {"api": ["db", "seed"], "db": [], "seed": ["db"], "web": []}


def test_a_migration_waits_for_its_database_also_without_a_condition() -> None:
    stack = a_stack(
        """
        services:
          api: {image: a, depends_on: [db, elsewhere], pre_start: [{command: migrate}]}
          db: {image: a}
          web: {image: a, depends_on: [db], x-swarmlet: {pre_start: [{command: migrate}]}}
          worker: {image: a, depends_on: [api, db, web]}
        """
    )

    assert stack.needs == {"api": ["db"], "db": [], "web": ["db"], "worker": ["api", "web"]}


def test_oom_score_adj_dns_opt_and_group_add_reach_the_spec() -> None:
    stack = a_stack(
        """
        services:
          web: {image: a, oom_score_adj: 500, dns_opt: [ndots:1], group_add: [5, audio]}
        """
    )

    container = stack.services["web"].task_template.container_spec
    assert container.oom_score_adj == 500
    assert container.dns_config.options == ["ndots:1"]
    assert container.groups == ["5", "audio"]


def test_x_swarmlet_keys_reach_the_spec_together_with_dockers_keys() -> None:
    stack = a_stack(
        """
        services:
          web:
            image: a
            x-swarmlet:
              autoscale: {min: 2, max: 8, cpu: 70, interval: 5s, window: 1m}
              follow_image: 1m
              restart_max_delay: 5m
              sticky_volumes: true
          report:
            image: a
            deploy: {mode: replicated-job, restart_policy: {delay: 1s}}
            x-swarmlet: {cron: 0 3 * * *, cron_timezone: Europe/Berlin, cron_concurrency: replace}
        """
    )

    web, report = stack.services["web"], stack.services["report"]
    assert web.mode.replicated == pb.ReplicatedMode(
        replicas=2,
        autoscale=pb.Autoscale(min=2, max=8, cpu_percent=70, interval_ns=5 * 10**9, window_ns=60 * 10**9),
    )
    assert web.task_template.restart_policy.max_delay_ns == 300 * 10**9
    assert web.task_template.placement.sticky_volumes
    assert web.follow_image_ns == 60 * 10**9
    assert report.task_template.restart_policy.delay_ns == 10**9
    assert report.mode.replicated_job.schedule == pb.Schedule(
        cron="0 3 * * *", time_zone="Europe/Berlin", concurrency=pb.SCHEDULE_CONCURRENCY_REPLACE
    )


@pytest.mark.parametrize("form", ["pre_start: STEPS", "x-swarmlet: {pre_start: STEPS}"])
def test_pre_start_is_a_key_of_the_service_or_of_its_extension(form: str) -> None:
    steps = "[{command: migrate a\\ b, environment: [TOKEN]}, {image: tools, per_replica: false}]"
    text = f"services: {{web: {{image: a, {form.replace('STEPS', steps)}}}}}"

    assert list(a_stack(text, TOKEN="t").services["web"].pre_start.steps) == [
        pb.PreStartStep(args=["migrate", "a b"], env=["TOKEN=t"]),
        pb.PreStartStep(image="tools:latest"),
    ]
    with pytest.raises(ComposeError, match="per_replica is not supported"):
        a_stack(text.replace("false", "true"))


def test_files_may_come_from_the_compose_file_or_the_environment() -> None:
    stack = a_stack(
        """
        services: {web: {image: a, configs: [conf], secrets: [key]}}
        configs: {conf: {content: "port = ${PORT}"}}
        secrets: {key: {environment: KEY}}
        """,
        PORT="80",
        KEY="hid\udcffden",
    )

    assert [(c.name, c.data) for c in stack.configs] == [("shop_conf", b"port = 80")]
    assert [(s.name, s.data) for s in stack.secrets] == [("shop_key", b"hid\xffden")]


def test_a_port_is_published_on_the_host_address_that_precedes_it() -> None:
    stack = a_stack("services: {web: {image: a, ports: ['127.0.0.1:80:80', '0.0.0.0:81:81', '[::]:82:82']}}")

    assert [port.host_ip for port in stack.services["web"].endpoint_spec.ports] == [
        "127.0.0.1",
        "0.0.0.0",
        "",
    ]


def test_a_service_that_others_require_to_complete_runs_once() -> None:
    stack = a_stack(
        """
        services:
          web:
            image: a
            depends_on:
              migrate: {condition: service_completed_successfully}
              seed: {condition: service_completed_successfully}
              fill: {condition: service_completed_successfully}
          migrate: {image: a}
          seed: {image: a, restart: on-failure}
          fill: {image: a, deploy: {restart_policy: {condition: none}}}
          other: {image: a, restart: "no"}
        """
    )

    policies = {name: spec.task_template.restart_policy.condition for name, spec in stack.services.items()}
    assert stack.completing == {"migrate", "seed", "fill"}
    assert policies == {
        "web": pb.RESTART_CONDITION_ANY,
        "migrate": pb.RESTART_CONDITION_NONE,
        "seed": pb.RESTART_CONDITION_ON_FAILURE,
        "fill": pb.RESTART_CONDITION_NONE,
        "other": pb.RESTART_CONDITION_ANY,
    }


def test_a_port_in_flag_syntax_keeps_its_mode() -> None:
    stack = a_stack("services: {web: {image: a, ports: ['mode=host,published=81,target=80']}}")

    (port,) = stack.services["web"].endpoint_spec.ports
    assert (port.publish_mode, port.published_port) == (pb.PUBLISH_MODE_HOST, 81)


def needing(other: str, condition: str = "service_healthy") -> str:
    return f"{{image: a, depends_on: {{{other}: {{condition: {condition}}}}}}}"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("services:\n  web: {tty: true}", "stack.yml:2: invalid image reference for service web: no image"),
        ("services:\n  web: {image: A B}", "stack.yml:2: invalid image reference for service web: invalid"),
        (
            "services:\n  web:\n    image: a\n    networks:\n      - x",
            'stack.yml:4: service web: undefined network "x"',
        ),
        ("services: {web: {image: a, volumes: ['x:/x']}}", 'service web: undefined volume "x"'),
        (
            "services: {web: {image: a, volumes: [{type: volume, source: 'group:x', target: /x}]}}",
            'service web: undefined volume "group:x"',
        ),
        ("services: {web: {image: a, secrets: [x]}}", 'service web: undefined secret "x"'),
        ("services: {web: {image: a, configs: [x]}}", 'service web: undefined config "x"'),
        (
            "services: {web: {image: a, configs: [{source: x, target: t}, {source: y, target: t}]}}\n"
            "configs: {x: {external: true}, y: {external: true}}",
            "service web: duplicate config target for y not allowed",
        ),
        (
            "services: {web: {image: a, deploy: {mode: global, replicas: 2}}}",
            "replicas can only be used with replicated or replicated-job mode",
        ),
        (
            "services: {web: {image: a, healthcheck: {disable: true, test: x}}}",
            "test and disable can't be set at the same time",
        ),
        ("services: {web: {image: a, restart: maybe}}", "invalid restart policy: maybe; use one of 'no'"),
        (
            "services: {web: {image: a, volumes: [{type: tmpfs, target: /a, bind: {propagation: shared}}]}}",
            "bind options are incompatible with type tmpfs",
        ),
        (f"services: {{a: {needing('b')}, b: {needing('a')}}}", "dependency cycle detected: "),
        (f"services: {{a: {needing('b')}}}", 'service "a" depends on undefined service "b"'),
        (
            f"services: {{a: {needing('b', 'service_completed_successfully')},"
            " b: {image: a, restart: always}}",
            "service b never completes: set its restart policy to on-failure or none, or its deploy.mode to",
        ),
        (
            "services:\n  web:\n    image: a\n    x-swarmlet:\n      cron: 0 3 * * *",
            "stack.yml:5: service web: cron can only be used with replicated-job or global-job mode",
        ),
        (
            "services: {a: {image: a, deploy: {mode: global-job}, x-swarmlet: {cron_missed: run}}}",
            "cron_missed can only be used with cron",
        ),
        ("services: {}\nsecrets:\n  a:\n    file: no", "stack.yml:4: open /home/me/shop/no: no such file"),
        ("services: {}\nconfigs: {a: {}}", "stack.yml:2: configs.a must have a file"),
        ("services: {}\nconfigs: {a: {environment: X}}", 'environment variable "X" is not set'),
    ],
)
def test_contradictory_keys_are_reported_with_their_location(text: str, message: str) -> None:
    with pytest.raises(ComposeError) as raised:
        a_stack(text)

    assert str(raised.value).startswith("stack.yml:")
    assert message in str(raised.value)


@pytest.mark.parametrize("setting", ["pids_limit: -1", "deploy: {resources: {limits: {pids: -1}}}"])
def test_a_pids_limit_of_minus_one_means_unlimited(setting):
    stack = a_stack(f"services: {{web: {{image: a, {setting}}}}}")

    assert stack.services["web"].task_template.resources.limits.pids == 0


def test_a_name_in_extra_hosts_may_have_several_addresses():
    stack = a_stack("services: {web: {image: a, extra_hosts: {db: [10.0.0.1, '[::1]'], mail: 10.0.0.2}}}")

    hosts = stack.services["web"].task_template.container_spec.hosts

    assert list(hosts) == ["10.0.0.1 db", "::1 db", "10.0.0.2 mail"]
