from django.db import models


class Order(models.Model):
    total = models.IntegerField(default=0)  # in cents, like all amounts


class Invoice(models.Model):
    slot = models.TextField()
    order = models.ForeignKey(Order, models.CASCADE)
    amount = models.IntegerField()


class Item(models.Model):
    order = models.ForeignKey(Order, models.CASCADE)
    price = models.IntegerField()
    invoice = models.ForeignKey(Invoice, models.SET_NULL, null=True)


class Report(models.Model):
    slot = models.TextField()
    revenue = models.BigIntegerField()
    created = models.DateTimeField(auto_now_add=True)
