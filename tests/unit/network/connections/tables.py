"""A sample endpoint table with a local and a remote peer."""

from ipaddress import ip_address

from tests.unit.network.endpoints import make_endpoint, make_service, make_table

HERE, THERE, REMOTE_NODE = (ip_address(f"10.0.1.{number}").packed for number in (5, 6, 202))
LOCAL, REMOTE = make_endpoint("t1", "here", "10.0.1.5"), make_endpoint("t2", "there", "10.0.1.6")
TABLE = make_table(make_service(LOCAL, REMOTE), ingress=True)
