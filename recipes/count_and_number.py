"""recipes/count_and_number.py: no change is lost, and no number given twice."""

from zkcoord.recipes import Counter, OrderNumbers

print("hits:", Counter("/examples/hits").add())
print("order:", OrderNumbers("/examples/orders", block=1000).next())
