"""recipes/register_a_service.py: instances register, and clients pick one."""

from zkcoord.recipes import ServiceInstance, ServiceRegistry

instance = ServiceInstance("orders", "10.0.0.1", 8080)
with ServiceRegistry("/examples/services") as registry, registry.register(instance):
    print(registry.pick("orders"))  # None if there is no instance
