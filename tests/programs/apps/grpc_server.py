"""A unary gRPC method that echoes its request, in a server that stops gracefully."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import grpc

echo = grpc.unary_unary_rpc_method_handler(lambda request, _: request)
server = grpc.server(ThreadPoolExecutor(2), [grpc.method_handlers_generic_handler("Echo", {"Echo": echo})])
server.add_insecure_port(f"{os.environ['HOST']}:{os.environ['PORT']}")
signal.signal(signal.SIGTERM, lambda *_: server.stop(5))
server.start()
server.wait_for_termination()
