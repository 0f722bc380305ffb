"""The admission checks of all features. `node` hands them to `control`, and dry runs apply them too."""

from swarmlet.backups import validation as backups
from swarmlet.control.validation.admission import AdmissionChecks
from swarmlet.https.validation import acme_settings, route_options, router_settings, routes

CHECKS = AdmissionChecks(
    service_normalizers=[routes.canonicalize_routes],
    service_spec=[backups.validate_policy],
    service_endpoint=[routes.check_routes],
    service_references=[route_options.check_passwords],
    service_support=[backups.check_service],
    service_warnings=[route_options.option_warnings],
    cluster_spec=[router_settings.validate_router_config, acme_settings.validate_acme],
    cluster_change=[router_settings.check_proxies, acme_settings.check_acme_secrets, backups.check_config],
    cluster_mutators=[backups.try_new_config, router_settings.apply_router_config],
    secret_change=[
        backups.check_secret_change,
        route_options.check_password_change,
        acme_settings.check_acme_secret_change,
    ],
)
